package member

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Leading is the primary: FIG. 7, 8 and 9.
type Primary struct {
	Epoch    orderstate.Epoch // constant, as are the next ones
	Ctx      context.Context  // ends when this replica doesn't lead any more
	Tracker  *Tracker
	Reaper   *StreamReaper
	Handover *Handover

	m     *Member
	state *orderstate.Primary
	tail  *orderstate.Tail // what a takeover found ordered, and isn't executed yet; nil without one
	start *pb.EpochStart   // of its epoch

	serving     bool                   // calls may be ordered (R12.4)
	served      bool                   // it has started serving in this epoch
	withheld    bool                   // only the quarantine keeps it from starting
	leaseExpiry time.Duration          // up to this reading of the clock it may transmit (R10)
	wall        *clock.Steady          // what is recorded as a turn's time
	push        chan struct{}          // capacity 1: a null message is due
	idleChecks  [2]orderstate.OrderNum // where the order ended when NullIfIdle was called last, and before that

	// requests between the front door and their turn; a channel where a copy waits
	arriving      map[orderstate.MessageID]chan struct{}
	stableWaiters map[*ClientStream]struct{} // whose sources wait for what is to become stable
	slotWaiters   int                        // how many openings wait for a session to end

	caughtUp     CatchUp             // as far as it is known
	stalledAt    orderstate.OrderNum // what was executed when it moved last, or when no backup was ahead
	stalledSince time.Duration       // when that was

	// successors holds the one-way calls that wait for a predecessor, by its ID.
	successors map[orderstate.MessageID]chan struct{}

	// effectWithheld is set while the replay has taken the whole log, and the quarantine keeps it
	// from completing a side effect. The executor can then continue as a backup's.
	effectWithheld bool
}

// CatchUp is what a replica that took over did before calls were taken.
type CatchUp struct {
	Turns   int           // that it hadn't executed yet
	Restore time.Duration // how long Restore took; 0: there was nothing to restore any more
	Replay  time.Duration // and the turns
}

// newLeading makes a replica its group's primary, with what a takeover has left.
func newPrimary(m *Member, p *orderstate.Primary, tail *orderstate.Tail, peers peerSet) *Primary {
	pr := &Primary{
		Epoch: p.Epoch(), m: m, state: p, tail: tail,
		wall: clock.NewSteady(m.Wall, m.Clock), push: make(chan struct{}, 1),
		start: &pb.EpochStart{
			Epoch: uint64(p.Epoch()), FirstOrderNum: uint64(p.First()), Stable: uint64(p.Stable()),
			Earlier: wire.StartsToProto(p.History().Starts()), Level: pb.Level(m.level() + 1),
			Protocol: m.protocol(),
		},
		arriving: map[orderstate.MessageID]chan struct{}{}, stableWaiters: map[*ClientStream]struct{}{},
		successors: map[orderstate.MessageID]chan struct{}{},
		caughtUp:   CatchUp{Turns: tail.Len(), Replay: -m.Executor.TurnTime()},
	}
	pr.Handover = &Handover{pr: pr}
	pr.Ctx, pr.Handover.end = context.WithCancelCause(m.ctx)
	pr.Reaper = &StreamReaper{pr: pr, began: m.Clock()}
	pr.Tracker = &Tracker{m: m, pr: pr, peers: peers, Departures: make(chan struct{}, 1),
		RelayDue: make(chan struct{}, 1), evictions: evictions{}}
	m.role, m.knownPrimary = pr, m.Self
	m.dropSuperseded(p.History())
	m.replay.addRelease(&pb.Release{First: uint64(p.First()), Build: m.Build, Version: m.version()})
	now := m.Clock()
	for _, s := range p.History().Sessions() {
		if m.clients.bySession[s] != nil {
			continue
		}
		// Who has had no stream here for long may have had one at the former primary: it has a
		// little to come.
		since, ok := m.clients.absent[s]
		if minimum := now - (sessionTimeout - sessionGrace); !ok {
			since = now
		} else if since < minimum {
			since = minimum
		}
		m.clients.absent[s] = since
	}
	m.notify(changes{state: true, runnable: true}) // what is up to N may be executed
	return pr
}

func (*Primary) public() Role                    { return RolePrimary }
func (pr *Primary) epoch() orderstate.Epoch      { return pr.state.Epoch() }
func (pr *Primary) history() *orderstate.History { return pr.state.History() }
func (pr *Primary) stable() orderstate.OrderNum  { return pr.state.Stable() }
func (*Primary) wasInSync() bool                 { return true }
func (pr *Primary) peerSet() peerSet             { return pr.Tracker.peers }
func (*Primary) asBackup() *backup               { return nil }

// over says whether the reign has ended.
func (pr *Primary) isOver() bool { return pr.m.role != role(pr) }

// room waits while the log has all that it may, and refuses when that lasts: the backups don't
// acknowledge, and etcd, without which they can't be evicted, is away. While less than half is
// free, a session beyond its share waits alone.
func (pr *Primary) awaitLogSpace(ctx context.Context, s orderstate.Session) error {
	var used, capacity, own int
	free := func() bool {
		if pr.isOver() {
			return true
		}
		h := pr.state.History()
		used, capacity = h.Logged(), pr.m.Memory.LogLimit()
		if pr.state.Last()-h.CompactedTo() >= maxLog || used >= capacity {
			own = 0
			return false
		}
		if used < capacity/2 {
			return true
		}
		own = h.Usage(s).Logged
		return own == 0 || own <= (capacity-used)/4
	}
	if free() {
		return nil
	}
	limit := reconcileTimeout
	if pr.m.writer.isSlow() {
		limit += stallTimeout // a disk that hangs costs the primary its place first
	}
	waiting, cancel := withQuotaTimeout(ctx, limit)
	defer cancel()
	err := pr.m.awaitProgress(waiting, free)
	switch {
	case err == nil && !pr.isOver():
		return nil
	case ctx.Err() == nil && waiting.Err() != nil && own > 0:
		return errQuota(
			"%d bytes of requests are kept for the session, of %d for all, which may be %d; it may have a quarter of "+
				"what is left while that is less than half", own, used, capacity,
		)
	case ctx.Err() == nil && waiting.Err() != nil:
		return errLogFull(used, pr.m.Memory)
	default:
		return WaitError(ctx)
	}
}

// inShare says why a request can't be ordered now: too many replies of its session are kept, which
// nobody has declared to have. It is asked in the request's turn, so that nothing comes between.
func (pr *Primary) checkReplyQuota(m orderstate.Message) error {
	usage := pr.state.History().Usage(m.Session)
	// A source that keeps the bound by the distance of its seqNums has no more ordered, whatever
	// came first.
	crowded := usage.Outstanding > maxOutstanding || usage.Outstanding == maxOutstanding && m.AnsweredUpTo <= usage.AnsweredUpTo
	beyond := pr.m.Executor.OverQuota(m.Session)
	switch {
	case !crowded && !beyond:
		return nil
	case pr.state.Classify(m.MessageID, m.AnsweredUpTo) != orderstate.Fresh:
		return nil // it isn't ordered anyway
	case crowded:
		return errQuota(
			"%d calls of the session are answered, and it hasn't declared that it has the replies; at most %d may be",
			usage.Outstanding, maxOutstanding,
		)
	}
	pr.m.Executor.DiscardReplies(m.Session, m.AnsweredUpTo, nil) // what it says itself counts, though it isn't ordered yet
	if pr.m.Executor.OverQuota(m.Session) {
		return errReplyQuota
	}
	return nil
}

// now is the time that a primary records for a turn, in microseconds since 1970.
func (pr *Primary) now() int64 { return pr.wall.Next(pr.state.History().LastTime()) }

// ownTurn takes a turn for an entry of the group's own (a session's opening, its expiry): order
// runs with mu, which ownTurn takes.
func (pr *Primary) controlTurn(
	ctx context.Context, order func(now int64) (orderstate.OrderInfo, bool),
) (o orderstate.OrderInfo, err error) {
	if err := pr.m.Executor.AcquireTurn(ctx); err != nil {
		return o, err
	}
	defer pr.m.Executor.ReleaseTurn()
	defer func() { // it is user code, and mu isn't held any more
		pr.m.Executor.FinishControl(o.Kind == orderstate.Barrier)
		pr.m.mu.Lock()
		defer pr.m.mu.Unlock()
		pr.m.settling = false
		if pr.m.writer.hasChecksums() {
			signal(pr.m.writer.due)
		}
		if pr.m.inEffect || !pr.serving { // it has taken outcomes, too; or a handover waits for its end
			pr.m.inEffect = false
			pr.m.notify(changes{executed: true})
		}
	}()
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	if pr.isOver() || !pr.serving {
		return o, ErrNotPrimary
	}
	o, push := order(pr.now())
	pr.m.settling = true
	pr.m.notify(changes{Changes: orderstate.Changes{Push: push}})
	return o, nil
}

// forget cuts the log at what is executed, stable, and not kept for a joiner. A joiner for which
// too much is kept is dropped.
func (pr *Primary) compactLog(executed orderstate.OrderNum) {
	upTo := min(executed, pr.Tracker.keptAbove())
	h := pr.state.History()
	halfFull := pr.state.Last()-h.CompactedTo() >= maxLog/2 || h.Logged() >= pr.m.Memory.LogLimit()/2
	if halfFull && upTo < min(executed, pr.state.Stable()) {
		pr.Tracker.dropJoiners()
		upTo = executed
	}
	pr.state.Compact(upTo)
}

// missesWhoLeft rings when a member has left.
func (pr *Primary) signalDepartures() {
	for _, p := range pr.Tracker.peers {
		if p.hasLeft(pr.m.view) {
			signal(pr.Tracker.Departures)
		}
	}
}

// required is the required set as it travels.
func (pr *Primary) required() *pb.RequiredSet {
	number, members := pr.state.Required()
	set := &pb.RequiredSet{Epoch: uint64(pr.state.Epoch()), Number: number}
	for _, m := range members {
		set.Replicas = append(set.Replicas, string(m))
	}
	return set
}

// tellRequired pushes the required set on the sessions' streams (R1b).
func (pr *Primary) broadcastRequired() {
	set, mark := pr.required(), pr.m.sealedStoreVersion()
	for cs := range pr.m.clients.attached {
		if cs.bound {
			out := cs.out.enqueue()
			out.RequiredSet, out.StoreVersion = set, mark
		}
	}
}

// errReplies says that a session must have its replies first.
var errReplyQuota = errors.New("replica: too many replies are kept for the session")

// Found makes this replica the first primary of a group that it has made.
func (m *Member) Bootstrap(group election.Group, secret []byte, e orderstate.Epoch) (*Primary, error) {
	origin := m.Executor.Origin()
	history, err := orderstate.NewHistory(origin.Executed, origin.LastTime, nil, origin.Sessions)
	if err != nil {
		return nil, err
	}
	primary, err := orderstate.NewPrimary(history, e, origin.Executed, nil, m.pendingMax())
	if err != nil {
		return nil, err
	}
	if m.writer.journal != nil {
		primary.SetDurable(0, origin.Executed)
	}
	m.Executor.Bootstrap(secret)
	m.mu.Lock()
	defer m.mu.Unlock()
	created := election.State{
		Group: group, Primary: m.Self, InSync: []election.Member{m.Self}, Replicas: m.view.Replicas,
		Epoch: uint64(e), InSyncRevision: int64(e),
	}
	if !isOlder(created, m.view) { // the watch has not delivered the new group yet
		m.view = created
	}
	m.applyGroupRecord(group)
	m.writer.startAt(history)
	m.group, m.secret, m.seal, m.fence = group.ID, secret, wire.NewSeal(secret), int64(e)
	return newPrimary(m, primary, nil, peerSet{}), nil
}

// Open opens the gate when R12.4 allows, and returns the first place of the epoch, and what was to
// be done before. After ErrQuarantined the primary may hand over, or call Open again.
func (pr *Primary) StartServing(ctx context.Context) (first orderstate.OrderNum, before CatchUp, err error) {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	err = pr.m.await(ctx, func() bool {
		replayed := pr.m.Executor.Executed() >= pr.state.First()-1
		return pr.state.ReadyToServe() && (replayed || pr.effectWithheld && pr.m.Quarantined())
	})
	if err != nil {
		return 0, before, err
	}
	if pr.withheld = pr.effectWithheld || pr.m.Quarantined(); pr.withheld {
		return 0, before, ErrQuarantined
	}
	pr.served = true
	pr.m.Quarantine.Clear()
	pr.m.saveQuarantine(false)
	pr.caughtUp.Replay += pr.m.Executor.TurnTime()
	if s := pr.m.standby; s != nil {
		pr.caughtUp.Restore = s.restoreTime
	}
	pr.serving = true
	pr.start = proto.CloneOf(pr.start) // the followers have the other one, and are sending it
	pr.start.Stable = uint64(pr.state.Stable())
	pr.m.notify(changes{state: true}) // requests that wait come before the news to sources, of whom there may be many
	set := pr.required()
	for cs := range pr.m.clients.attached {
		cs.sendEpochStart(pr.start, set)
	}
	return pr.state.First(), pr.caughtUp, nil
}

// Extend gives authority for A from the start of a read that has named this primary (R10), unless
// it has lapsed, and the other replicas weren't heard since.
func (pr *Primary) ExtendLease(start time.Duration, peersConfirmed bool) bool {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	lapsed := pr.leaseExpiry <= pr.m.Clock()
	if lapsed && !peersConfirmed {
		return false
	}
	pr.leaseExpiry = max(pr.leaseExpiry, start+LeaseDuration)
	pr.m.notify(changes{state: lapsed})
	return true
}

// Left is for how long this primary has authority: may transmit, and change who is in-sync.
func (pr *Primary) LeaseRemaining() time.Duration {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	return pr.leaseExpiry - pr.m.Clock()
}

// Pushes tells when a null message is due.
func (pr *Primary) NullDue() <-chan struct{} { return pr.push }

// Null queues one null message for every follower, with the messages that are passed on. At Stable
// its own disk has the order after that: the others' disks are longer about it.
func (pr *Primary) SendNull() {
	pr.m.mu.Lock()
	pr.Tracker.relayPending = false
	r := pr.state.Null()
	pr.m.mu.Unlock()
	var sealed *pb.Run
	if r.Count > 0 {
		sealed = wire.RunToProto(pr.m.seal.Close(r), false)
	}
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	for _, p := range pr.Tracker.peers {
		bs := p.stream
		switch {
		case bs == nil:
		case bs.sent+1 == r.First && sealed != nil && !bs.isJoining():
			bs.sendRelayed(pr.Tracker)
			bs.sent = r.Last()
			bs.enqueueRun(sealed)
		default:
			pr.Tracker.catchUp(bs)
		}
	}
	if pr.Tracker.flushPending {
		pr.Tracker.flushPending = false
		pr.m.writer.flush(pr.m.role.history()) // it may have been deposed meanwhile
	}
}

// NullIfIdle is Null for an order that no null message has carried, if its oldest entry was there
// already when it was called the last time but one. An entry's recorded time wouldn't say how old
// it is: that is of a wall clock, perhaps another replica's, which leaps.
func (pr *Primary) SendNullIfIdle() {
	pr.m.mu.Lock()
	o, ok := pr.state.Unpushed()
	idle := ok && o.OrderNum <= pr.idleChecks[1]
	pr.idleChecks = [2]orderstate.OrderNum{pr.state.Last(), pr.idleChecks[0]}
	pr.m.mu.Unlock()
	if idle {
		pr.SendNull()
	}
}

// Overdue returns the sessions that have had no stream for too long (R11), for Expire. While an
// opening waits for one to end, that is not so long.
func (pr *Primary) TakeExpiredSessions() []orderstate.Session {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	if !pr.serving {
		return nil
	}
	now, limit := pr.m.Clock(), sessionTimeout
	if pr.slotWaiters > 0 {
		limit = LeaseDuration
	}
	var over []orderstate.Session
	for s, since := range pr.m.clients.absent {
		if now-since > limit {
			over = append(over, s)
		}
	}
	if pr.slotWaiters > 0 { // no more than are waited for
		slices.SortFunc(over, func(a, b orderstate.Session) int {
			return cmp.Compare(pr.m.clients.absent[a], pr.m.clients.absent[b])
		})
		over = over[:min(len(over), pr.slotWaiters)]
	}
	for _, s := range over {
		delete(pr.m.clients.absent, s)
	}
	return over
}

// Expire orders the end of a session, unless its source has come back meanwhile. It waits for a
// turn.
func (pr *Primary) Expire(s orderstate.Session) {
	_, _ = pr.controlTurn(pr.m.ctx, func(at int64) (orderstate.OrderInfo, bool) {
		if pr.m.clients.bySession[s] != nil {
			return orderstate.OrderInfo{}, false
		}
		o, v, moved := pr.state.Expire(s, at)
		if v == orderstate.Fresh {
			pr.m.executeControl(o)
		}
		return o, moved.Push
	})
}

// Outrun ends a primary that executes nothing, for as long as it wouldn't bear of a backup,
// while one has got further: whoever was elected, or called, waits for a handler that hangs here
// only. Nobody loses anything when it ends: the others hold all that it has ordered.
func (pr *Primary) StepDownIfStalled() bool {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	ahead := false
	for _, p := range pr.Tracker.peers {
		if p.stage.isMember() && p.stream != nil && p.stream.executed > pr.m.Executor.Executed() {
			ahead = ahead || !pr.Tracker.isPassive(p.stream) // one that is has a state to restore, as this one may have
		}
	}
	now := pr.m.Clock()
	if !ahead || pr.m.Executor.Executed() != pr.stalledAt {
		pr.stalledAt, pr.stalledSince = pr.m.Executor.Executed(), now
	}
	if now-pr.stalledSince <= stallTimeout || pr.state.Stable() < pr.state.Last() {
		return false
	}
	pr.m.end(errExecutionStalled)
	return true
}
