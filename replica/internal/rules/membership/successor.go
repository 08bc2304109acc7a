package membership

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/orderstate"
)

var errNoSuccessor = errors.New("replica: handover: no reachable in-sync backup")

// A Handover describes the search for a successor.
//
// A backup opens its own replication stream, so being connected does not show that anyone can
// connect to it. A successor that cannot be reached would evict the other members and serve no
// client. The primary therefore collects evidence first.
type Handover struct {
	Name    string               // of the requested successor; empty for any
	Clients []orderstate.Session // the active clients of the primary, which must be attached to it
	Pings   Pings
	// MustLeave is set if the primary is stopping or cannot serve. An unreachable successor is then
	// better than none, because it keeps the state.
	MustLeave bool
	// SlowPredecessor names the replica that has handed over to this primary because it was slow,
	// or is empty. If it got the role back, its Cooldown could leave the role on a slow machine.
	SlowPredecessor string
}

// Pings lists, for each candidate that the members have pinged, the names of those that got no
// answer. A member whose result is unknown is not listed: it may be the unreachable one itself.
type Pings map[record.Member][]string

// An UnreachableError refuses a successor that members or clients cannot connect to.
type UnreachableError struct {
	Name              string
	Members           []string
	Detached, Clients int // how many clients cannot reach it, out of how many
}

func (e UnreachableError) Error() string {
	by := slices.Sorted(slices.Values(e.Members))
	if e.Detached > 0 {
		by = append(by, fmt.Sprintf("%d of %d active clients", e.Detached, e.Clients))
	}
	return fmt.Sprintf("replica: handover: %s cannot be reached by %s; check its advertised addresses and the network",
		e.Name, strings.Join(by, ", "))
}

func (h Handover) includes(p *Peer) bool { return h.Name == "" || p.Member.Name == h.Name }

// Successor returns the best backup to hand over to, or why there is none. A successor is in-sync
// and connected, its standing lets it lead, and the members and clients can reach it.
func (tr *Tracker) Successor(h Handover, now time.Duration) (best *Peer, err error) {
	var standing Standing // of all candidates together, to explain a refusal
	for _, p := range tr.Peers {
		if !h.includes(p) { // the handover names another backup
			continue
		}

		standing |= p.standing
		if p.stage != InSync || !p.standing.MayLead() || !tr.isConnected(p, now) {
			continue
		}

		// h.Pings has an element for each backup that the members have pinged, which lists those
		// that got no answer. A backup without one may be unreachable. Only a primary that is
		// stopping or cannot serve (MustLeave) takes that risk.
		if _, pinged := h.Pings[p.Member]; !pinged && !h.MustLeave {
			continue
		}

		if best == nil || tr.compareSuccessors(p, best, h) < 0 {
			best = p
		}
	}

	switch {
	case best != nil:
		// Refuse even the best backup if a member or a client cannot reach it. A minority of
		// clients that reach no backup at all is exempt, because they are probably at fault.
		failed := h.Pings[best.Member]
		detached := tr.countDetached(best, h.Clients)
		if len(failed)+detached > tr.countExempt(h.Clients) && !h.MustLeave {
			return nil, UnreachableError{best.Member.Name, failed, detached, len(h.Clients)}
		}
		return best, nil
	case !standing.MayLead():
		return nil, IneligibleError{standing}
	case h.Name == "":
		return nil, errNoSuccessor
	}
	return nil, fmt.Errorf("replica: handover: %s is not in-sync or is unreachable", h.Name)
}

// IsAdding reports whether the named peer, or any if name is empty, is at the stage Adding.
func (tr *Tracker) IsAdding(name string) bool {
	return tr.Peers.has(func(p *Peer) bool { return p.stage == Adding && Handover{Name: name}.includes(p) })
}

// compareSuccessors returns a negative number if p is a better successor than q. It prefers, in
// order: fewer members and fewer clients that cannot reach the backup, not being passive, fewer
// signs of being slow, and more executed entries.
func (tr *Tracker) compareSuccessors(p, q *Peer, h Handover) int {
	return cmp.Or(
		cmp.Compare(len(h.Pings[p.Member]), len(h.Pings[q.Member])),
		cmp.Compare(tr.countDetached(p, h.Clients), tr.countDetached(q, h.Clients)),
		cmp.Compare(p.standing&Passive, q.standing&Passive),
		cmp.Compare(h.countSlowSigns(p), h.countSlowSigns(q)),
		cmp.Compare(q.stream.report.Executed, p.stream.report.Executed),
		cmp.Compare(p.ID, q.ID),
	)
}

// countSlowSigns counts the reasons to expect that a backup would be a slow primary itself. Only
// the difference between two backups matters.
func (h Handover) countSlowSigns(p *Peer) (n int) {
	if !p.blamesPrimary() { // beside a slow primary, it is itself slow or distant
		n++
	}
	if p.Member.Name == h.SlowPredecessor {
		n++
	}
	return n
}

// countDetached returns the number of clients that are not attached to a backup.
func (tr *Tracker) countDetached(p *Peer, clients []orderstate.Session) (n int) {
	for _, s := range clients {
		if !tr.order.AttachedAt(p.ID, s) {
			n++
		}
	}
	return n
}

// countExempt returns the number of clients that cannot prevent a handover. A client that is
// attached to no backup is probably at fault itself, unless that is true of most clients.
func (tr *Tracker) countExempt(clients []orderstate.Session) (n int) {
	for _, s := range clients {
		if !tr.Peers.has(func(p *Peer) bool { return tr.order.AttachedAt(p.ID, s) }) {
			n++
		}
	}
	if 2*n > len(clients) {
		return 0
	}
	return n
}

// Donor returns the backup that sends a joiner its checkpoint, or false if the primary must. A
// backup is preferred, because a snapshot blocks calls at the primary. Below the floor calls are
// blocked anyway, and a backup may be stuck in a side effect. avoid names a donor that has failed.
func (tr *Tracker) Donor(view record.State, avoid string, f Floor) (record.Replica, bool) {
	if tr.IsBelow(f) {
		return record.Replica{}, false
	}

	for _, p := range tr.Peers {
		canDonate := p.IsMember() && p.stream.open && p.standing.MayDonate()
		if r, hasAddress := view.Locate(p.Member); hasAddress && canDonate && r.Name != avoid {
			return r, true
		}
	}
	return record.Replica{}, false
}

// HasBackup reports whether a connected backup is certain to be in-sync, and would therefore keep
// the state if the primary stopped. A revoked backup has already been removed from the store's
// in-sync set.
func (tr *Tracker) HasBackup(now time.Duration) bool {
	return tr.Peers.has(func(p *Peer) bool {
		mayLeave := p.mayBeEvicted() || p.isStopping()
		return p.stage == InSync && tr.isConnected(p, now) && !mayLeave && !p.revoked
	})
}

// ExpectsBackup reports whether HasBackup may soon be true. joins means that a joiner is connected,
// or a member whose eviction may still be canceled. returns means that a backup was recently
// evicted while it was connected, and is probably about to join again.
func (tr *Tracker) ExpectsBackup(now time.Duration) (joins, returns bool) {
	joins = tr.Peers.has(func(p *Peer) bool {
		mayBecomeAvailable := p.IsJoining() || p.mayBeEvicted()
		return mayBecomeAvailable && tr.isConnected(p, now) && !p.isStopping()
	})
	return joins, now < tr.rejoinBy
}

// IsRepairing reports whether a quarantined backup is comparing or replacing its state.
func (tr *Tracker) IsRepairing() bool {
	return tr.Peers.has(func(p *Peer) bool { return p.standing.Has(Quarantined) && p.stream.report.Resyncing })
}

// HasBackupAhead reports whether a member has executed more than the primary, and could take over
// without restoring a checkpoint first.
func (tr *Tracker) HasBackupAhead(executed orderstate.OrderNum) bool {
	return tr.Peers.has(func(p *Peer) bool {
		return p.IsMember() && p.stream.report.Executed > executed && !p.standing.Has(Passive)
	})
}

// CanFailOver reports whether an in-sync backup could take over. If not, it gives the reason for
// each of them.
func (tr *Tracker) CanFailOver(now time.Duration) (ok bool, reasons []string) {
	for _, p := range tr.Peers {
		switch seen := max(tr.began, p.lostAt, p.stream.lastRecv); {
		case p.stage != InSync: // a joiner cannot be elected
		case !p.standing.MayLead():
			reasons = append(reasons, p.Member.Name+" is "+p.standing.Obstacles().String())
		case now-seen > tr.timeouts.Step():
			reasons = append(reasons, p.Member.Name+" is unreachable")
		default:
			return true, nil
		}
	}
	return false, reasons
}
