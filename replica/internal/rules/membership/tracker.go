package membership

import (
	"errors"
	"math"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lease"
)

// A Tracker makes the membership decisions of one primary in one epoch. It is the only code that
// changes the required set of the primary's ordering state.
type Tracker struct {
	Peers Peers // read-only for the caller

	order    *orderstate.Primary
	timeouts timeouts.Set
	began    time.Duration

	quorum  orderstate.OrderNum // see Quorum
	diskLag diskLag             // of the primary

	evictions evictions
	rejoinBy  time.Duration // until then, a backup that was evicted with an open stream may return
	throttle  throttle
	draining  *Peer // a spared backup, while new calls wait for space in its log
	slowest   *Peer // the backup that limited the last result of Credit
	ownPause  bool  // see BeginOwnPause
}

// An Input holds the facts about the primary that a decision needs, apart from its ordering state.
type Input struct {
	Now      time.Duration
	Floor    Floor
	Serving  bool                // the primary accepts calls
	Executed orderstate.OrderNum // its last executed entry
	Arriving int                 // requests that it has admitted but not finished

	MaxLogBytes, MaxLogEntries int
	RetryBufferBytes           int // a client waits once this many of its bytes are not stable

	EffectWaits           bool // a side effect waits for MayRunEffect
	SnapshotNeedsHandlers bool // the primary cannot take a snapshot until its handlers have returned
}

// A Result tells the caller what has changed and what it must do.
type Result struct {
	orderstate.Changes
	Peers       bool // a peer's stage, stream, standing or retention changed
	Progress    bool // MustDelay, MayAdmit or MayRunEffect may have changed
	Compactable bool // CompactionLimit may have advanced
	Actions     []Action
}

// An Action is a decision about one peer.
type Action struct {
	Kind  Kind
	Peer  *Peer
	Cause error // set for Evict, Reset, Drop and Retain
}

// A Kind is the type of an Action.
type Kind int

// Kinds that the caller must carry out.
const (
	Admit       Kind = iota // once MayAdmit is true: call BeginAdd, and add the peer in the store
	Evict                   // remove the peer from the store's in-sync set, and call FinishEviction
	Expel                   // close the peer's stream, and tell it to join again
	Reset                   // close a retained member's stream, so that it reconnects or campaigns
	Drop                    // close a joiner's stream
	Stream                  // a joiner has caught up: send it each new entry from now on
	PermitPause             // tell the peer that MayPause is true

	// The remaining kinds only report a decision.

	Retain
	Resume // a retained member is available again
	Revoke
	Throttle // new calls are delayed for a joiner
)

func (r *Result) add(k Kind, p *Peer, cause error) {
	r.Actions = append(r.Actions, Action{k, p, cause})
}

func (r *Result) merge(ch orderstate.Changes) { r.Changes = r.Merge(ch) }

// NewTracker returns the tracker of an epoch that starts now, with the peers of its takeover. A
// peer is skipped if the takeover has continued without its answer, and has left its eviction to
// the tracker.
func NewTracker(order *orderstate.Primary, peers Peers, t timeouts.Set, now time.Duration) (*Tracker, Result) {
	tr := &Tracker{Peers: peers, order: order, timeouts: t, began: now, evictions: evictions{}}
	var r Result
	for _, p := range peers {
		// The floor did not need a skipped peer. It was retained only so that the takeover could
		// continue.
		p.retained = p.retained && !p.skipped
		if p.retained {
			tr.retain(p, ErrHeartbeatTimeout, &r)
		}
	}
	return tr, r
}

// A Hello opens a replication stream.
type Hello struct {
	Member   record.Member
	Process  uint64
	Standing Standing
}

// Connect records a new stream. The caller must have disconnected any earlier one of that replica.
// A replica that is not a member starts as an empty joiner.
func (tr *Tracker) Connect(h Hello, in Input) *Peer {
	p := tr.Peers.Get(h.Member)
	if p == nil || !p.IsMember() {
		p = tr.Peers.add(h.Member, Empty)
	}

	tr.countReconnect(p, in.Now)
	p.process = h.Process
	p.standing = h.Standing
	p.lostAt = 0
	p.stream = stream{open: true, lastRecv: in.Now}

	// The primary keeps its log above s.received for a joiner; see CompactionLimit.
	if s := &p.stream; p.IsJoining() {
		s.received = tr.order.History().CompactedTo()
		if tr.hasRetained() {
			// The joiner may overwrite a retained member's journal, and then passes for that member
			// in a recovery. Start it at the log's end, or the checkpoint of a lagging donor could
			// replace one of the only two copies of an acknowledged write.
			s.received = tr.order.Last()
		}
		s.catchingUp = !p.IsMember()
		s.receivedAt = in.Now
		s.pace = pace{at: in.Now, last: tr.order.Last()}
		s.lastAtConnect = tr.order.Last()
	}
	return p
}

// Disconnect records that a peer's stream has ended. A joiner is forgotten.
func (tr *Tracker) Disconnect(p *Peer, now time.Duration) (r Result) {
	tr.disconnect(p, now, &r)
	return r
}

// disconnect implements Disconnect, and adds the changes to r. A member's time to reconnect starts
// now, and one ping may restart it.
func (tr *Tracker) disconnect(p *Peer, now time.Duration, r *Result) {
	p.stream = stream{}
	tr.stopThrottle(p, r)
	r.Peers = true
	r.Compactable = true
	switch {
	case p.IsMember():
		// It can still be elected, so it stays required until it is evicted.
		p.lostAt = now
		p.pinged = false
	case p.stage == Required:
		tr.remove(p, r) // safe without an eviction, because it was never in-sync
	default:
		delete(tr.Peers, p.ID)
		tr.order.DetachAll(p.ID)
	}
}

// Stop records that the primary has handed over, and has closed all streams.
func (tr *Tracker) Stop() {
	for _, p := range tr.Peers {
		p.stream = stream{}
	}
}

// remove forgets a peer that the store certainly does not list as in-sync.
func (tr *Tracker) remove(p *Peer, r *Result) {
	delete(tr.Peers, p.ID)
	if p.stream.open {
		p.stream = stream{}
		tr.stopThrottle(p, r)
		r.add(Expel, p, nil)
	}
	r.merge(tr.order.Remove(p.ID))
	r.Peers = true
}

// ErrBehind rejects the acknowledgement of a retained member that can no longer catch up from the
// log. The caller must close its stream as for Expel.
var ErrBehind = errors.New("replica: retained member is missing compacted entries")

// An Ack is a peer's acknowledgement in the primary's epoch.
type Ack struct {
	UpTo orderstate.OrderNum // the last entry on its disk, or in its memory if it has no disk
	Held orderstate.OrderNum // the last entry in its memory
	// HasClients reports whether all clients of the primary are attached to the peer. It matters
	// only before the stage Required.
	HasClients bool
}

// Acknowledge records that peer p has the log up to a.Held in memory, and up to a.UpTo durably. If
// p is a joiner that has caught up, it adds p to the required set, and returns the action Admit, on
// which the caller adds p to the store's in-sync set.
func (tr *Tracker) Acknowledge(p *Peer, a Ack, f Floor) (r Result, err error) {
	// A member that returns without the stable entries must join again. The primary may no longer
	// have them to send, and that member's election would lose them.
	missedTakeover := p.skipped && !p.inEpoch // the takeover continued without it, and this is its first ack
	wasAbsent := p.retained || missedTakeover
	if wasAbsent && a.UpTo < max(tr.order.Stable(), tr.order.History().CompactedTo()) {
		return r, ErrBehind
	}

	p.inEpoch = true
	p.held = max(p.held, min(a.Held, tr.order.Last()))
	p.stream.durable = a.UpTo
	p.stream.answers.observe(p.held, p.stream.lastRecv)

	if s := &p.stream; p.stage < Required {
		// Calls wait for a required joiner, so it must not be behind, or on probation after
		// repeated evictions. One that is ahead of the primary has entries that are not the
		// group's.
		isBehind := s.catchingUp || a.UpTo < s.received
		isAhead := a.UpTo > tr.order.Last()
		if isBehind || isAhead || tr.isOnProbation(p, f) {
			return r, nil
		}

		// Replies to a client that has not connected to the joiner would have to wait for it. Give
		// the clients one failure timeout to connect.
		hasJustCaughtUp := s.lastRecv-s.caughtUpAt < tr.timeouts.Failure()
		if hasJustCaughtUp && !a.HasClients {
			return r, nil
		}

		// The joiner is required before the store lists it. In the other order, it could be elected
		// without an entry that became stable in between (the membership order rule).
		p.stage = Required
		r.merge(tr.order.Require(p.ID))
		r.add(Admit, p, nil)
	}

	ch, err := tr.order.Acknowledge(p.ID, tr.order.Epoch(), a.UpTo)
	r.merge(ch)

	// An admission or a side effect may be waiting for this acknowledgement. Wake it even if the
	// stable point has not moved, as when a retained member holds that back.
	r.Progress = p.IsJoining() || tr.hasRetained()
	return r, err
}

// Echo records a returned stamp, and reports whether Peers.Echoes has changed. elapsed is the time
// on the clock of the stamps. A stamp is the primary's clock reading in a message. Its return
// renews the lease and measures the round trip.
func (tr *Tracker) Echo(p *Peer, ret lease.Return, elapsed time.Duration) bool {
	if !p.echo.Receive(ret, elapsed, tr.timeouts) {
		return false
	}
	p.stream.roundTrips.Observe(ret.RoundTrip(elapsed, tr.timeouts), p.stream.lastRecv)
	return true
}

// MayAdmit reports whether a required joiner may be added to the in-sync set. A peer is required if
// an entry becomes stable only once that peer has it. k is the end of the log when the joiner
// became required, and isDurable reports whether the primary's journal has it.
//
// The joiner may lack entries that became stable before it was required. Its checkpoint may also
// include entries that another backup lacks, and that the joiner could not supply as primary. So
// all must have entry k.
//
// Two exemptions avoid deadlock. A retained member need not have k: it has failed, and stays
// required only because the group would otherwise be below its minimum size (the floor), which the
// joiner is to restore. And the primary need not be serving while a side effect waits for more
// replicas.
func (tr *Tracker) MayAdmit(p *Peer, k orderstate.OrderNum, isDurable bool, in Input) bool {
	effectNeedsJoiner := in.EffectWaits && tr.IsBelow(in.Floor)
	acceptsJoiners := in.Serving || effectNeedsJoiner
	return tr.hasAcknowledged(p, k) && tr.IsStableButForRetained(k, isDurable) && acceptsJoiners
}

// IsStableButForRetained reports whether all required peers have entry k, except for the failed
// members that the floor retains. isDurable reports whether the primary's journal has it.
func (tr *Tracker) IsStableButForRetained(k orderstate.OrderNum, isDurable bool) bool {
	return tr.isStableWithout((*Peer).IsRetained, k, isDurable)
}

// BeginAdd must precede the write that adds a joiner to the in-sync set. From now on the joiner is
// a member, even if its stream closes.
func (tr *Tracker) BeginAdd(p *Peer) { p.stage = Adding }

// FinishAdd records that the store lists a connected joiner as in-sync, in place of its earlier
// incarnations.
func (tr *Tracker) FinishAdd(joiner *Peer) Result {
	joiner.stage = InSync
	r := Result{Peers: true, Compactable: true}
	for _, p := range tr.Peers {
		if p != joiner && p.stage == InSync && p.Member.Name == joiner.Member.Name {
			tr.remove(p, &r)
		}
	}
	return r
}

// AbandonAdd ends the attempt to add a joiner, whose stream the caller has closed. If the write may
// have committed, the joiner stays required until it is evicted.
func (tr *Tracker) AbandonAdd(p *Peer, mayHaveCommitted bool) (r Result) {
	if mayHaveCommitted {
		// As after an eviction with an unknown outcome, the store may not list the peer. A
		// successor would then not ask for its log, so no quorum and no eviction may rely on its
		// copy.
		p.evictionUnknown = true
		p.stage = InSync
	} else {
		tr.remove(p, &r)
	}
	return r
}

// FinishEviction records that the store has removed m from the in-sync set for the given cause, so
// that the primary can stop waiting for m. It returns m's probation: how long a process that fails
// repeatedly must keep up as a joiner before it is admitted again.
func (tr *Tracker) FinishEviction(m record.Member, cause error, now time.Duration) (r Result, probation time.Duration) {
	p := tr.Peers.Get(m)

	// ErrBlocksJoiner breaks a deadlock below the floor: a joiner's snapshot waits for a handler,
	// whose side effect waits until every electable member has its request. m can no longer be
	// elected (it is revoked), so the side effect may run. But m stays in the required set, or
	// replies would leave with fewer copies than the floor.
	if p != nil && errors.Is(cause, ErrBlocksJoiner) {
		p.revoked = true
		p.evictionUnknown = false
		r.add(Revoke, p, nil)
		if p.stream.open {
			r.add(Expel, p, nil) // makes it join again
		}
		return r, 0
	}

	// Report a change even if the peer is already forgotten: its next incarnation may be waiting to
	// join.
	r.Peers = true
	r.Compactable = true
	if p == nil {
		return r, 0
	}

	// There is no probation after a graceful stop, or if the peer never connected to name its
	// process. A slow disk or a thin link will still be slow after the next join, so it gets one at
	// its first eviction.
	if p.process != 0 && !errors.Is(cause, ErrLeft) {
		least := tr.timeouts.Probation()
		isLasting := errors.Is(cause, ErrFallingBehind)
		if errors.Is(cause, ErrThinLink) {
			least *= thinLinkFactor
			isLasting = true
		}
		probation = tr.evictions.record(p.process, now, least, isLasting)
	}

	tr.remove(p, &r)
	return r, probation
}

// CompactionLimit returns the last entry that every connected joiner has received. The primary must
// keep the later entries even if they are stable, because the stable point does not wait for a
// joiner that is catching up.
func (tr *Tracker) CompactionLimit() orderstate.OrderNum {
	limit := orderstate.OrderNum(math.MaxUint64)
	for _, p := range tr.Peers {
		if p.stream.open && p.IsJoining() {
			limit = min(limit, p.stream.received)
		}
	}
	return limit
}

func (tr *Tracker) hasAcknowledged(p *Peer, k orderstate.OrderNum) bool {
	held, _ := tr.order.Acknowledged(p.ID)
	return held >= k
}

// isStableWithout reports whether entry k would be stable without the exempt peers.
func (tr *Tracker) isStableWithout(exempt func(*Peer) bool, k orderstate.OrderNum, isDurable bool) bool {
	if tr.order.Stable() >= k {
		return true
	}

	lacksEntry := func(p *Peer) bool { return p.stage >= Required && !exempt(p) && !tr.hasAcknowledged(p, k) }
	return isDurable && !tr.Peers.has(lacksEntry)
}

// isConnected reports whether the peer has a stream that is within the heartbeat timeout.
func (tr *Tracker) isConnected(p *Peer, now time.Duration) bool {
	return p.stream.open && now-p.stream.lastRecv <= tr.timeouts.Failure()
}
