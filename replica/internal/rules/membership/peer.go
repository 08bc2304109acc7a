package membership

import (
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lease"
)

// A Stage is a peer's progress towards the in-sync set.
type Stage int

// The stages, in order.
const (
	Empty    Stage = iota // connected, without a state
	Restored              // has restored a checkpoint
	Required              // must acknowledge entries, but cannot be elected yet
	Adding                // the write that adds it to the in-sync set may have committed
	InSync
)

// A Peer is the primary's record of a replica that is connected or is a member.
type Peer struct {
	Member record.Member      // constant
	ID     orderstate.Replica // constant

	stage    Stage
	standing Standing // as it last reported
	process  uint64   // shared by the incarnations of its process; 0 until it has connected
	echo     lease.Echo
	stream   stream // zero while it is disconnected

	lostAt     time.Duration // when its stream ended; 0 if it is connected or never was
	pinged     bool          // it has pinged the primary since then
	leaving    bool          // it has announced a graceful stop
	leavingAt  time.Duration // when it first did that
	knowsEnd   bool          // the primary has then named its last entry
	reconnects reconnects

	inEpoch         bool                // it has sent an acknowledgement in this epoch
	held            orderstate.OrderNum // the last entry that it has acknowledged as held in memory
	skipped         bool                // see Skip
	retained        bool
	revoked         bool // implies retained
	evicting        bool // the latest CheckMembers selected it for eviction
	evictionUnknown bool // the store may not list it: its eviction or addition had an unknown outcome
}

// stream is what the primary has learned from a peer's current replication stream.
type stream struct {
	open       bool
	lastRecv   time.Duration
	lapsedAt   time.Duration // when the peer last resumed after a heartbeat timeout, or its disk last lagged
	snapshotAt time.Duration // when it requested the primary's snapshot, or 0

	report      Report // the latest; Executed never decreases
	hasState    bool   // a report has had Restored set
	mayPause    bool
	progressAt  time.Duration       // when the peer last executed more or was up to date
	pausedAt    time.Duration       // of its last report with Paused, or 0
	resyncedAt  time.Duration       // when it was last seen resynchronizing, or 0
	turns       turnTimer           // since it was last up to date
	ackTarget   orderstate.OrderNum // the entry whose acknowledgement is being timed, or 0
	ackTargetAt time.Duration
	roundTrips  Latency
	answers     answerTimer
	durable     orderstate.OrderNum // its latest acknowledgement, also while it is not required
	diskLag     diskLag
	backlog     backlog

	// The remaining fields apply to a joiner.
	catchingUp    bool // it spools the stream, and replays the spool
	caughtUpAt    time.Duration
	received      orderstate.OrderNum // the primary must keep the log above this entry
	receivedAt    time.Duration       // when it last received more of the log or was up to date
	lastAtConnect orderstate.OrderNum // the primary's last entry when it connected
	pace          pace
}

// Stage returns the peer's stage.
func (p *Peer) Stage() Stage { return p.stage }

// Standing returns the standing that the peer last reported.
func (p *Peer) Standing() Standing { return p.standing }

// IsMember reports whether the store may list the peer as in-sync.
func (p *Peer) IsMember() bool { return p.stage >= Adding }

// IsJoining reports whether the peer is not known to be in-sync yet.
func (p *Peer) IsJoining() bool { return p.stage < InSync }

// IsAvailable reports whether the peer is in-sync and is not retained.
func (p *Peer) IsAvailable() bool { return p.stage == InSync && !p.retained }

// IsRetained reports whether the peer has failed, but stays required because of the floor.
func (p *Peer) IsRetained() bool { return p.retained }

// IsRevoked reports whether the peer is retained, but was removed from the store's in-sync set.
func (p *Peer) IsRevoked() bool { return p.revoked }

// HasStream reports whether the peer has a replication stream.
func (p *Peer) HasStream() bool { return p.stream.open }

// IsCatchingUp reports whether the peer is a joiner that has yet to replay its spool.
func (p *Peer) IsCatchingUp() bool { return p.stream.catchingUp }

// MayPause reports whether the peer has permission to run a routine Snapshot or Restore.
func (p *Peer) MayPause() bool { return p.stream.mayPause }

// Report returns the latest report on the peer's current stream.
func (p *Peer) Report() Report { return p.stream.report }

// Received returns the entry above which a joiner needs the primary's log.
func (p *Peer) Received() orderstate.OrderNum { return p.stream.received }

// RTT returns the estimated round-trip time to the peer, or 0.
func (p *Peer) RTT() time.Duration { return p.echo.RTT() }

// SetEvictionUnknown records that an attempt to evict the peer had an unknown outcome, or that the
// peer was added again, after which no earlier attempt can commit. p may be nil.
func (p *Peer) SetEvictionUnknown(unknown bool) {
	if p != nil {
		p.evictionUnknown = unknown
	}
}

// RecordSnapshotRequest records that a joiner has requested the primary's snapshot. p may be nil.
func (p *Peer) RecordSnapshotRequest(now time.Duration) {
	if p != nil && p.stream.open {
		p.stream.snapshotAt = now
	}
}

func (p *Peer) mayBeEvicted() bool { return p.evicting || p.evictionUnknown }

func isRegistered(view record.State, m record.Member) bool {
	r, ok := view.Replica(m.Name)
	return ok && r.Member == m
}

// IsLeaving reports whether an in-sync peer has asked to leave at the end of a graceful stop. It
// keeps acknowledging entries for a short time, until it is evicted or the log has ended.
func (p *Peer) IsLeaving() bool { return p.stage == InSync && p.leaving }

func (p *Peer) isStopping() bool { return p.leaving || p.standing.Has(Stopping) }

// Peers holds the other replicas. A takeover starts with the in-sync ones, and then passes the set
// to its Tracker.
type Peers map[orderstate.Replica]*Peer

// ID returns the identifier of a member in acknowledgements and required sets.
func ID(m record.Member) orderstate.Replica { return orderstate.Replica(m.String()) }

// Get returns the record of m, or nil.
func (ps Peers) Get(m record.Member) *Peer { return ps[ID(m)] }

// AddInSync adds a replica that the store lists as in-sync.
func (ps Peers) AddInSync(m record.Member) *Peer { return ps.add(m, InSync) }

func (ps Peers) add(m record.Member, s Stage) *Peer {
	p := &Peer{Member: m, ID: ID(m), stage: s}
	ps[p.ID] = p
	return p
}

func (ps Peers) count(match func(*Peer) bool) (n int) {
	for _, p := range ps {
		if match(p) {
			n++
		}
	}
	return n
}

func (ps Peers) has(match func(*Peer) bool) bool { return ps.count(match) > 0 }

// list returns the matching peers, sorted by name.
func (ps Peers) list(match func(*Peer) bool) (members []record.Member) {
	for _, p := range ps {
		if match(p) {
			members = append(members, p.Member)
		}
	}
	slices.SortFunc(members, func(a, b record.Member) int { return strings.Compare(a.Name, b.Name) })
	return members
}

// HasMembers reports whether the store may list any peer as in-sync.
func (ps Peers) HasMembers() bool { return ps.has((*Peer).IsMember) }

// Members returns the peers that the store may list as in-sync, sorted by name.
func (ps Peers) Members() []record.Member { return ps.list((*Peer).IsMember) }

// Available returns the in-sync peers that are not retained, sorted by name.
func (ps Peers) Available() []record.Member { return ps.list((*Peer).IsAvailable) }

// UnresolvedEvictions returns the connected members whose eviction or addition had an unknown
// outcome.
func (ps Peers) UnresolvedEvictions() []record.Member {
	return ps.list(func(p *Peer) bool { return p.evictionUnknown && p.IsMember() && p.stream.open })
}

// Electable returns the peers that the store should list as in-sync, by name. The store holds one
// incarnation per name, so a connected one is preferred. A revoked peer is omitted: the primary
// still waits for it, but has removed it from the store.
func (ps Peers) Electable() map[string]record.Member {
	byName := map[string]record.Member{}
	for _, p := range ps {
		if p.stage != InSync || p.revoked {
			continue
		}
		if p.stream.open || byName[p.Member.Name].IsZero() {
			byName[p.Member.Name] = p.Member
		}
	}
	return byName
}

// HasFormerIncarnation reports whether an earlier incarnation of a joiner is a member and is not
// retained. If it has a journal, it must be evicted before the joiner overwrites that.
func (ps Peers) HasFormerIncarnation(joiner record.Member) bool {
	return ps.has(func(p *Peer) bool {
		return p.Member.Name == joiner.Name && p.Member != joiner && p.IsMember() && !p.retained
	})
}

// Echoes returns the echoes that the primary lease depends on: those of all members.
func (ps Peers) Echoes() (all lease.Echoes) {
	for _, p := range ps {
		if p.IsMember() {
			all.Add(p.echo)
		}
	}
	return all
}

// RecordPing restarts a disconnected member's time to reopen its stream, once per stream. A backup
// pings the primary first, which on a slow link uses most of that time. lostAt is when that time
// began, or 0 if the member has not lost a stream.
func (ps Peers) RecordPing(incarnation uint64, now time.Duration) {
	for _, p := range ps {
		// Only the first ping counts, or a member that pings but never reconnects could postpone
		// its eviction forever.
		if p.Member.Incarnation == incarnation && p.lostAt != 0 && !p.pinged {
			p.lostAt = now
			p.pinged = true
		}
	}
}

// RecordLeaving records that a peer is about to stop, so that the primary evicts or retains it
// without waiting for a failure. It returns nil for an unknown peer.
func (ps Peers) RecordLeaving(incarnation uint64, now time.Duration) *Peer {
	for _, p := range ps {
		if p.Member.Incarnation != incarnation {
			continue
		}
		if !p.leaving {
			p.leaving = true
			p.leavingAt = now
		}
		return p
	}
	return nil
}

// LeavingFor returns how long ago a leaving peer has first asked to leave.
func (p *Peer) LeavingFor(now time.Duration) time.Duration { return now - p.leavingAt }

// RecordFinalEntry records that the primary has named its last entry to a leaving peer.
func (p *Peer) RecordFinalEntry() { p.knowsEnd = true }
