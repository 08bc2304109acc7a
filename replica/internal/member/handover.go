package member

import (
	"context"
	"fmt"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
)

// Succession is how a primary hands over to another replica (R14).
type Handover struct {
	pr      *Primary
	end     context.CancelCauseFunc // of the reign
	offered bool                    // the store was asked to make another one primary: it may have done so
	to      *BackupStream           // who is to succeed: a passive one executes meanwhile
}

// Successor returns the in-sync replica of a name, or of no name the one that has executed most,
// once that has executed what this one had when it was asked: so that callers don't wait for one
// that is far behind.
func (h *Handover) AwaitSuccessor(ctx context.Context, name string) (to election.Member, err error) {
	pr, m := h.pr, h.pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	defer func() {
		if err != nil {
			h.to = nil
		}
	}()
	// A joiner is listed as in-sync before this primary has received etcd's response.
	isAdding := func(p *peer) bool { return p.stage == stageAdding && (name == "" || p.member.Name == name) }
	for pr.Tracker.successor(name) == nil && pr.Tracker.peers.contains(isAdding) && m.Clock() < pr.leaseExpiry &&
		ctx.Err() == nil && m.ctx.Err() == nil {
		_ = m.awaitChange(ctx, HeartbeatInterval/4)
	}
	for target := m.Executor.Executed(); ; {
		bs := pr.Tracker.successor(name)
		switch {
		case pr.isOver() || !pr.serving && !pr.withheld:
			return election.Member{}, ErrNotPrimary
		case bs == nil && pr.Tracker.hasQuarantined(name):
			return election.Member{}, fmt.Errorf("%w: the successor's status names the entry", ErrQuarantined)
		case bs == nil && name == "":
			return election.Member{}, errNoSuccessor
		case bs == nil:
			return election.Member{}, fmt.Errorf("replica: %s isn't in-sync, or isn't heard", name)
		case bs.executed >= target:
			return bs.peer.member, nil
		}
		if h.to != bs {
			h.to = bs
			signal(bs.out.wake)
		}
		err := m.awaitChange(ctx, HeartbeatInterval/4) // each heartbeat says how far it is
		switch {
		case m.ctx.Err() != nil:
			return election.Member{}, err
		case ctx.Err() != nil:
			return election.Member{}, fmt.Errorf("replica: %v has executed up to %d, and this one %d: %w",
				bs.peer.member, bs.executed, target, context.Cause(ctx))
		}
	}
}

// Heir is Successor, without a wait.
func (h *Handover) Successor() (election.Member, error) {
	h.pr.m.mu.Lock()
	defer h.pr.m.mu.Unlock()
	if bs := h.pr.Tracker.successor(""); bs != nil {
		return bs.peer.member, nil
	}
	return election.Member{}, errNoSuccessor
}

// Leaves notes that this replica goes.
func (h *Handover) MarkStopping() {
	h.pr.m.mu.Lock()
	defer h.pr.m.mu.Unlock()
	h.pr.m.stopping = true
}

// MayRaise says why a number of the protocol can't be put in force: there are clients that don't
// speak it. Whether replicas do is the store's to say.
func (h *Handover) CheckProtocolUpgrade(protocol uint32) error {
	h.pr.m.mu.Lock()
	defer h.pr.m.mu.Unlock()
	old := 0
	for cs := range h.pr.m.clients.attached {
		if cs.protocol < protocol {
			old++
		}
	}
	if old > 0 {
		return fmt.Errorf("replica: %d clients that are connected don't speak protocol %d: build them with a newer "+
			"version of Understudy, or stop them", old, protocol)
	}
	return nil
}

// Leads is this replica as the primary, nil if it isn't, or its gate isn't open.
func (m *Member) ServingPrimary() *Primary {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.servingPrimary()
}

// successor is who may be handed over to: a passive backup if it is named, or there is no other.
func (tr *Tracker) successor(name string) (best *BackupStream) {
	now := tr.m.Clock()
	for _, p := range tr.peers {
		bs := p.stream
		if p.stage != stageInSync || p.quarantined || !p.isConnected(now) || name != "" && p.member.Name != name {
			continue
		}
		if best == nil || tr.isBetterSuccessor(bs, best) {
			best = bs
		}
	}
	return best
}

// succeeds says whether calls wait less for one backup than for another one. Those of a source that
// doesn't reach it would wait longest.
func (tr *Tracker) isBetterSuccessor(f, other *BackupStream) bool {
	detached, otherDetached := tr.countDetached(f), tr.countDetached(other)
	switch a, b := tr.isPassive(f), tr.isPassive(other); {
	case detached != otherDetached:
		return detached < otherDetached
	case a != b:
		return b
	case f.executed != other.executed:
		return f.executed > other.executed
	default:
		return f.peer.id < other.peer.id
	}
}

// missedBy is how many sessions that have a stream here a follower doesn't hear.
func (tr *Tracker) countDetached(bs *BackupStream) (n int) {
	for s := range tr.m.clients.bySession {
		if !tr.pr.state.AttachedAt(bs.peer.id, s) {
			n++
		}
	}
	return n
}

// idles says whether a follower is passive.
func (tr *Tracker) isPassive(bs *BackupStream) bool {
	r, _ := registered(tr.m.view, bs.peer.member)
	return r.Passive
}

// Offer shuts the gate: calls wait from now on, for whoever leads then. It waits until every
// in-sync replica holds what is ordered, and returns where the next epoch starts: with that the
// store may be asked, and Deposed or Keep must follow. If ctx ends before, the gate opens again,
// unless this replica leaves.
func (h *Handover) Offer(ctx context.Context, stopping bool) (first orderstate.OrderNum, err error) {
	pr, m := h.pr, h.pr.m
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr.isOver() || !pr.serving && !pr.withheld {
		return 0, ErrNotPrimary
	}
	pr.serving = false
	for _, p := range pr.Tracker.peers { // of sources that have gone, too
		if bs := p.stream; bs != nil {
			pr.Tracker.catchUp(bs)
			pr.Tracker.sendMessages(bs, func(orderstate.Session) bool { return true })
		}
	}
	err = m.awaitProgress(ctx, func() bool {
		var ok bool
		first, ok = pr.state.HandoverPoint()
		// a turn that is yet to learn something couldn't go on as a backup's (N1)
		over := stopping || pr.effectWithheld || m.Executor.Executed() == pr.state.Last() && !m.settling
		return pr.isOver() || ok && over && !m.inEffect && m.Clock() < pr.leaseExpiry
	})
	switch {
	case pr.isOver():
		return 0, ErrNotPrimary
	case err != nil && !stopping:
		h.abort()
	}
	h.offered = err == nil
	return first, err
}

// Keep opens the gate again, if it was shut: no handover can take place any more.
func (h *Handover) Abort() {
	h.pr.m.mu.Lock()
	defer h.pr.m.mu.Unlock()
	if !h.pr.isOver() {
		h.abort()
	}
}

func (h *Handover) abort() {
	h.pr.serving, h.offered, h.to = h.pr.served, false, nil
	h.pr.m.notify(changes{state: true})
}

// Deposed notes that the store has another epoch than this primary's.
func (h *Handover) StepDown() {
	h.pr.m.mu.Lock()
	defer h.pr.m.mu.Unlock()
	if !h.pr.isOver() {
		h.stepDown()
	}
}

// deposed ends the reign, since another replica leads. A primary that has offered that stays, as a
// backup in the epoch that was its own: who leads now will ask it. If it was deposed by an election
// after all, that one doesn't count it, and says so. Any other begins anew.
func (h *Handover) stepDown() {
	pr, m := h.pr, h.pr.m
	if !h.offered {
		m.end(ErrDeposed)
		return
	}
	b, err := pr.state.Demote()
	if err != nil {
		m.end(err)
		return
	}
	f := newBackup(m, b, pr.start)
	f.inSync = true
	f.compared.reset(pr.Epoch)
	if m.standby.reset(b.Last(), nil); m.standby != nil {
		m.standby.executing = m.awaitsEffect
	}
	m.role, pr.serving, pr.leaseExpiry = f, false, 0
	for _, p := range pr.Tracker.peers {
		if f := p.stream; f != nil {
			p.stream = nil
			f.out.cancel(errNewEpoch)
			f.out.drop()
		}
	}
	// What it has said to hold of the sources' frames, it has said as the primary, who needs none.
	for cs := range m.clients.attached {
		cs.out.cancel(ErrHandedOver)
	}
	h.end(ErrHandedOver)
	m.notify(changes{state: true, runnable: true})
}
