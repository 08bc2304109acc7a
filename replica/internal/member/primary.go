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
type Leading struct {
	Epoch      orderstate.Epoch // constant, as are the next ones
	Reign      context.Context  // ends when this replica doesn't lead any more
	Roster     *Roster
	Breaker    *Breaker
	Succession *Succession

	m       *Member
	primary *orderstate.Primary
	tail    *orderstate.Tail // what a takeover found ordered, and isn't executed yet; nil without one
	start   *pb.EpochStart   // of its epoch

	gate      bool                   // calls may be ordered (R12.4)
	served    bool                   // it has started serving in this epoch
	withheld  bool                   // only the quarantine keeps it from starting
	authority time.Duration          // up to this reading of the clock it may transmit (R10)
	wall      *clock.Steady          // what is recorded as a turn's time
	push      chan struct{}          // capacity 1: a null message is due
	ends      [2]orderstate.OrderNum // where the order ended when NullIfIdle was called last, and before that

	// requests between the front door and their turn; a channel where a copy waits
	arriving map[orderstate.MessageID]chan struct{}
	asking   map[*Attachment]struct{} // whose sources wait for what is to become stable
	crowded  int                      // how many openings wait for a session to end

	caughtUp   CatchUp             // as far as it is known
	stoodAt    orderstate.OrderNum // what was executed when it moved last, or when no backup was ahead
	stoodSince time.Duration       // when that was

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
func newLeading(m *Member, p *orderstate.Primary, tail *orderstate.Tail, peers others) *Leading {
	l := &Leading{
		Epoch: p.Epoch(), m: m, primary: p, tail: tail,
		wall: clock.NewSteady(m.Wall, m.Clock), push: make(chan struct{}, 1),
		start: &pb.EpochStart{
			Epoch: uint64(p.Epoch()), FirstOrderNum: uint64(p.First()), Stable: uint64(p.Stable()),
			Earlier: wire.StartsToProto(p.History().Starts()), Level: pb.Level(m.level() + 1),
			Protocol: m.protocol(),
		},
		arriving: map[orderstate.MessageID]chan struct{}{}, asking: map[*Attachment]struct{}{},
		successors: map[orderstate.MessageID]chan struct{}{},
		caughtUp:   CatchUp{Turns: tail.Len(), Replay: -m.Machine.TurnTime()},
	}
	l.Succession = &Succession{l: l}
	l.Reign, l.Succession.end = context.WithCancelCause(m.ctx)
	l.Breaker = &Breaker{l: l, began: m.Clock()}
	l.Roster = &Roster{m: m, l: l, peers: peers, Misses: make(chan struct{}, 1),
		Passes: make(chan struct{}, 1), evictions: evictions{}}
	m.role, m.leader = l, m.Self
	m.dropSuperseded(p.History())
	m.replay.addRelease(&pb.Release{First: uint64(p.First()), Build: m.Build, Version: m.version()})
	now := m.Clock()
	for _, s := range p.History().Sessions() {
		if m.sources.bySession[s] != nil {
			continue
		}
		// Who has had no stream here for long may have had one at the former primary: it has a
		// little to come.
		since, ok := m.sources.absent[s]
		if least := now - (sessionTimeout - sessionGrace); !ok {
			since = now
		} else if since < least {
			since = least
		}
		m.sources.absent[s] = since
	}
	m.after(moved{rare: true, begun: true}) // what is up to N may be executed
	return l
}

func (*Leading) public() Role                   { return Leads }
func (l *Leading) epoch() orderstate.Epoch      { return l.primary.Epoch() }
func (l *Leading) history() *orderstate.History { return l.primary.History() }
func (l *Leading) stable() orderstate.OrderNum  { return l.primary.Stable() }
func (*Leading) wasInSync() bool                { return true }
func (l *Leading) others() others               { return l.Roster.peers }
func (*Leading) logs() *following               { return nil }

// over says whether the reign has ended.
func (l *Leading) over() bool { return l.m.role != role(l) }

// room waits while the log has all that it may, and refuses when that lasts: the backups don't
// acknowledge, and etcd, without which they can't be evicted, is away. While less than half is
// free, a session beyond its share waits alone.
func (l *Leading) room(ctx context.Context, s orderstate.Session) error {
	var used, most, own int
	free := func() bool {
		if l.over() {
			return true
		}
		h := l.primary.History()
		used, most = h.Logged(), l.m.Memory.ForLog()
		if l.primary.Last()-h.CutAt() >= maxLog || used >= most {
			own = 0
			return false
		}
		if used < most/2 {
			return true
		}
		own = h.Of(s).Logged
		return own == 0 || own <= (most-used)/4
	}
	if free() {
		return nil
	}
	limit := reconcileTimeout
	if l.m.keeper.isSlow() {
		limit += executeSilence // a disk that hangs costs the primary its place first
	}
	waiting, cancel := withQuotaTimeout(ctx, limit)
	defer cancel()
	err := l.m.awaitProgress(waiting, free)
	switch {
	case err == nil && !l.over():
		return nil
	case ctx.Err() == nil && waiting.Err() != nil && own > 0:
		return errShare(
			"%d bytes of requests are kept for the session, of %d for all, which may be %d; it may have a quarter of "+
				"what is left while that is less than half", own, used, most,
		)
	case ctx.Err() == nil && waiting.Err() != nil:
		return errLogFull(used, l.m.Memory)
	default:
		return GaveUp(ctx)
	}
}

// inShare says why a request can't be ordered now: too many replies of its session are kept, which
// nobody has declared to have. It is asked in the request's turn, so that nothing comes between.
func (l *Leading) inShare(m orderstate.Message) error {
	of := l.primary.History().Of(m.Session)
	// A source that keeps the bound by the distance of its seqNums has no more ordered, whatever
	// came first.
	crowded := of.Outstanding > maxOutstanding || of.Outstanding == maxOutstanding && m.AnsweredUpTo <= of.AnsweredUpTo
	beyond := l.m.Machine.Beyond(m.Session)
	switch {
	case !crowded && !beyond:
		return nil
	case l.primary.Judge(m.MessageID, m.AnsweredUpTo) != orderstate.Fresh:
		return nil // it isn't ordered anyway
	case crowded:
		return errShare(
			"%d calls of the session are answered, and it hasn't declared that it has the replies; at most %d may be",
			of.Outstanding, maxOutstanding,
		)
	}
	l.m.Machine.Declared(m.Session, m.AnsweredUpTo, nil) // what it says itself counts, though it isn't ordered yet
	if l.m.Machine.Beyond(m.Session) {
		return errReplies
	}
	return nil
}

// now is the time that a primary records for a turn, in microseconds since 1970.
func (l *Leading) now() int64 { return l.wall.Next(l.primary.History().LastTime()) }

// ownTurn takes a turn for an entry of the group's own (a session's opening, its expiry): order
// runs with mu, which ownTurn takes.
func (l *Leading) ownTurn(
	ctx context.Context, order func(now int64) (orderstate.OrderInfo, bool),
) (o orderstate.OrderInfo, err error) {
	if err := l.m.Machine.Take(ctx); err != nil {
		return o, err
	}
	defer l.m.Machine.End()
	defer func() { // it is user code, and mu isn't held any more
		l.m.Machine.Settle(o.Kind == orderstate.Mark)
		l.m.mu.Lock()
		defer l.m.mu.Unlock()
		l.m.settling = false
		if l.m.keeper.hasChecksums() {
			signal(l.m.keeper.due)
		}
		if l.m.acting || !l.gate { // it has taken outcomes, too; or a handover waits for its end
			l.m.acting = false
			l.m.after(moved{executed: true})
		}
	}()
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	if l.over() || !l.gate {
		return o, ErrNotPrimary
	}
	o, push := order(l.now())
	l.m.settling = true
	l.m.after(moved{Moved: orderstate.Moved{Push: push}})
	return o, nil
}

// forget cuts the log at what is executed, stable, and not kept for a joiner. A joiner for which
// too much is kept is dropped.
func (l *Leading) forget(executed orderstate.OrderNum) {
	upTo := min(executed, l.Roster.keptAbove())
	h := l.primary.History()
	halfFull := l.primary.Last()-h.CutAt() >= maxLog/2 || h.Logged() >= l.m.Memory.ForLog()/2
	if halfFull && upTo < min(executed, l.primary.Stable()) {
		l.Roster.dropPinning()
		upTo = executed
	}
	l.primary.Executed(upTo)
}

// missesWhoLeft rings when a member has left.
func (l *Leading) missesWhoLeft() {
	for _, p := range l.Roster.peers {
		if p.hasLeft(l.m.view) {
			signal(l.Roster.Misses)
		}
	}
}

// required is the required set as it travels.
func (l *Leading) required() *pb.RequiredSet {
	number, members := l.primary.Required()
	set := &pb.RequiredSet{Epoch: uint64(l.primary.Epoch()), Number: number}
	for _, m := range members {
		set.Replicas = append(set.Replicas, string(m))
	}
	return set
}

// tellRequired pushes the required set on the sessions' streams (R1b).
func (l *Leading) tellRequired() {
	set, mark := l.required(), l.m.sealedMark()
	for a := range l.m.sources.attached {
		if a.bound {
			out := a.out.say()
			out.RequiredSet, out.Mark = set, mark
		}
	}
}

// errReplies says that a session must have its replies first.
var errReplies = errors.New("replica: too many replies are kept for the session")

// Found makes this replica the first primary of a group that it has made.
func (m *Member) Found(group election.Group, secret []byte, e orderstate.Epoch) (*Leading, error) {
	origin := m.Machine.Origin()
	history, err := orderstate.NewHistory(origin.Executed, origin.LastTime, nil, origin.Sessions)
	if err != nil {
		return nil, err
	}
	primary, err := orderstate.NewPrimary(history, e, origin.Executed, nil, m.pendingMax())
	if err != nil {
		return nil, err
	}
	if m.keeper.journal != nil {
		primary.Durable(0, origin.Executed)
	}
	m.Machine.Begin(secret)
	m.mu.Lock()
	defer m.mu.Unlock()
	created := election.State{
		Group: group, Primary: m.Self, InSync: []election.Member{m.Self}, Replicas: m.view.Replicas,
		Epoch: uint64(e), Fence: int64(e),
	}
	if !isOlder(created, m.view) { // the watch has not delivered the new group yet
		m.view = created
	}
	m.recorded(group)
	m.keeper.startAt(history)
	m.group, m.secret, m.seal, m.fence = group.ID, secret, wire.NewSeal(secret), int64(e)
	return newLeading(m, primary, nil, others{}), nil
}

// Open opens the gate when R12.4 allows, and returns the first place of the epoch, and what was to
// be done before. After ErrQuarantined the primary may hand over, or call Open again.
func (l *Leading) Open(ctx context.Context) (first orderstate.OrderNum, before CatchUp, err error) {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	err = l.m.await(ctx, func() bool {
		replayed := l.m.Machine.Executed() >= l.primary.First()-1
		return l.primary.Held() && (replayed || l.effectWithheld && l.m.Quarantined())
	})
	if err != nil {
		return 0, before, err
	}
	if l.withheld = l.effectWithheld || l.m.Quarantined(); l.withheld {
		return 0, before, ErrQuarantined
	}
	l.served = true
	l.m.Quarantine.Clear()
	l.m.saveQuarantine(false)
	l.caughtUp.Replay += l.m.Machine.TurnTime()
	if s := l.m.standby; s != nil {
		l.caughtUp.Restore = s.took
	}
	l.gate = true
	l.start = proto.CloneOf(l.start) // the followers have the other one, and are sending it
	l.start.Stable = uint64(l.primary.Stable())
	l.m.after(moved{rare: true}) // requests that wait come before the news to sources, of whom there may be many
	set := l.required()
	for a := range l.m.sources.attached {
		a.lead(l.start, set)
	}
	return l.primary.First(), l.caughtUp, nil
}

// Extend gives authority for A from the start of a read that has named this primary (R10), unless
// it has lapsed, and the other replicas weren't heard since.
func (l *Leading) Extend(start time.Duration, heard bool) bool {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	lapsed := l.authority <= l.m.Clock()
	if lapsed && !heard {
		return false
	}
	l.authority = max(l.authority, start+Authority)
	l.m.after(moved{rare: lapsed})
	return true
}

// Left is for how long this primary has authority: may transmit, and change who is in-sync.
func (l *Leading) Left() time.Duration {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	return l.authority - l.m.Clock()
}

// Pushes tells when a null message is due.
func (l *Leading) Pushes() <-chan struct{} { return l.push }

// Null queues one null message for every follower, with the messages that are passed on. At Stable
// its own disk has the order after that: the others' disks are longer about it.
func (l *Leading) Null() {
	l.m.mu.Lock()
	l.Roster.passes = false
	r := l.primary.Null()
	l.m.mu.Unlock()
	var sealed *pb.Run
	if r.Count > 0 {
		sealed = wire.RunToProto(l.m.seal.Close(r), false)
	}
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	for _, p := range l.Roster.peers {
		f := p.stream
		switch {
		case f == nil:
		case f.sent+1 == r.First && sealed != nil && !f.joins():
			f.sendPassedOn(l.Roster)
			f.sent = r.Last()
			f.sayRun(sealed)
		default:
			l.Roster.catchUp(f)
		}
	}
	if l.Roster.awaited {
		l.Roster.awaited = false
		l.m.keeper.wants(l.m.role.history()) // it may have been deposed meanwhile
	}
}

// NullIfIdle is Null for an order that no null message has carried, if its oldest entry was there
// already when it was called the last time but one. An entry's recorded time wouldn't say how old
// it is: that is of a wall clock, perhaps another replica's, which leaps.
func (l *Leading) NullIfIdle() {
	l.m.mu.Lock()
	o, ok := l.primary.Unpushed()
	idle := ok && o.OrderNum <= l.ends[1]
	l.ends = [2]orderstate.OrderNum{l.primary.Last(), l.ends[0]}
	l.m.mu.Unlock()
	if idle {
		l.Null()
	}
}

// Overdue returns the sessions that have had no stream for too long (R11), for Expire. While an
// opening waits for one to end, that is not so long.
func (l *Leading) Overdue() []orderstate.Session {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	if !l.gate {
		return nil
	}
	now, limit := l.m.Clock(), sessionTimeout
	if l.crowded > 0 {
		limit = Authority
	}
	var over []orderstate.Session
	for s, since := range l.m.sources.absent {
		if now-since > limit {
			over = append(over, s)
		}
	}
	if l.crowded > 0 { // no more than are waited for
		slices.SortFunc(over, func(a, b orderstate.Session) int {
			return cmp.Compare(l.m.sources.absent[a], l.m.sources.absent[b])
		})
		over = over[:min(len(over), l.crowded)]
	}
	for _, s := range over {
		delete(l.m.sources.absent, s)
	}
	return over
}

// Expire orders the end of a session, unless its source has come back meanwhile. It waits for a
// turn.
func (l *Leading) Expire(s orderstate.Session) {
	_, _ = l.ownTurn(l.m.ctx, func(at int64) (orderstate.OrderInfo, bool) {
		if l.m.sources.bySession[s] != nil {
			return orderstate.OrderInfo{}, false
		}
		o, v, moved := l.primary.Expire(s, at)
		if v == orderstate.Fresh {
			l.m.own(o)
		}
		return o, moved.Push
	})
}

// Outrun ends a primary that executes nothing, for as long as it wouldn't bear of a backup,
// while one has got further: whoever was elected, or called, waits for a handler that hangs here
// only. Nobody loses anything when it ends: the others hold all that it has ordered.
func (l *Leading) Outrun() bool {
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	ahead := false
	for _, p := range l.Roster.peers {
		if p.stage.isMember() && p.stream != nil && p.stream.executed > l.m.Machine.Executed() {
			ahead = ahead || !l.Roster.idles(p.stream) // one that is has a state to restore, as this one may have
		}
	}
	now := l.m.Clock()
	if !ahead || l.m.Machine.Executed() != l.stoodAt {
		l.stoodAt, l.stoodSince = l.m.Machine.Executed(), now
	}
	if now-l.stoodSince <= executeSilence || l.primary.Stable() < l.primary.Last() {
		return false
	}
	l.m.end(errHangs)
	return true
}
