package member

import (
	"context"
	"errors"
	"time"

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

// leaving is what is to be sent to a session's source, and depends on the order up to k.
type leaving struct {
	*Leading
	session       orderstate.Session
	k             orderstate.OrderNum
	stable, reads bool
}

// may says whether it may be sent (R11). What must be durable is, here, too (D3).
func (r leaving) may() bool { return r.isHeld() && (!r.stable || r.m.keeper.has(r.k)) }

// isHeld says whether the others let it. At Stable, a member that can't hear the session can't
// acknowledge to its source either (R1b): so the reply waits until all members have acknowledged
// here, and says so by its stable point. So does what a read-only method has seen at Stable, which
// nobody acknowledges to its source. Nothing leaves once a turn has strayed.
func (r leaving) isHeld() bool {
	p := r.primary
	return !r.m.strays && p.MayLeave(r.session, r.k) && r.Roster.floorAllows(r.k, r.stable) &&
		(!r.stable || p.Stable() >= r.k || !r.reads && p.Attached(r.session))
}

// awaits waits until ready, which asks may. While only this replica's own disk lacks what must be
// durable, nobody is asked to acknowledge it.
func (r leaving) awaits(ctx context.Context, ready func() bool) error {
	err := r.m.awaitDisk(ctx, func() bool { return ready() || !r.isHeld() })
	if err != nil {
		return err
	}
	return r.m.awaitProgress(ctx, ready)
}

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

// Succession is how a primary hands over to another replica (R14).
type Succession struct {
	l      *Leading
	end    context.CancelCauseFunc // of the reign
	offers bool                    // the store was asked to make another one primary: it may have done so
	to     *Follower               // who is to succeed: a passive one executes meanwhile
}

// Breaker finds streaming calls that are to be broken (S10, S15), and breaks them.
type Breaker struct {
	l     *Leading
	began time.Duration // the reign: who couldn't reach a backup has its time from then on
	// Since when a joiner waits for calls whose handlers can't be entered again; 0: none does.
	joins  time.Duration
	looked time.Duration // last
}

// Breaks are streaming calls at whose other end nobody is, and whether all are to go that keep a
// replica from joining.
type Breaks struct {
	Calls []orderstate.MessageID
	Join  bool
}

// Due returns what is to be broken now.
func (b *Breaker) Due() (due Breaks) {
	m := b.l.m
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.Clock()
	if !b.l.gate || now-b.looked < Heartbeat { // there may be thousands of sessions
		return due
	}
	b.looked = now
	add := func(s orderstate.Session, calls []orderstate.SeqNum) {
		for _, q := range calls {
			due.Calls = append(due.Calls, orderstate.MessageID{Session: s, SeqNum: q})
		}
	}
	for a := range m.sources.attached {
		add(a.session, m.sources.deserted(a.session))
		if a.ticks.isYoung(now) {
			continue
		}
		if run := m.Machine.Running(a.session); a.ticks.miss(now, len(run) > 0) {
			add(a.session, run)
		}
	}
	for s, since := range m.sources.absent {
		if now-max(since, b.began) > streamsAlone {
			add(s, m.Machine.Running(s))
		}
	}
	switch {
	case m.giving == 0 && !b.l.Roster.wantsMark():
		b.joins = 0
	case b.joins == 0:
		b.joins = now
	case now-b.joins > streamsJoin:
		due.Join, b.joins = true, 0
	}
	return due
}

// IsNone says whether nothing is to be done.
func (d Breaks) IsNone() bool { return len(d.Calls) == 0 && !d.Join }

// Break orders the ends of calls, and a mark behind those of a joiner's, all in one turn, for which
// it waits.
func (b *Breaker) Break(due Breaks) {
	l := b.l
	_, _ = l.ownTurn(l.m.ctx, func(at int64) (o orderstate.OrderInfo, push bool) {
		breaks := func(calls []orderstate.MessageID, why orderstate.Cause) {
			for _, id := range calls {
				ordered, v, moved := l.primary.OrderAbort(id.Session, id.SeqNum, why, at)
				if v == orderstate.Fresh {
					l.m.own(ordered)
					o, push = ordered, push || moved.Push
				}
			}
		}
		breaks(due.Calls, orderstate.CallerGone)
		if !due.Join {
			return o, push
		}
		method, calls := l.m.Machine.Stays()
		l.m.Log.Warn("broke streaming calls, so that a replica can join: it can't enter their handlers again",
			"method", method, "calls", len(calls))
		breaks(calls, orderstate.ReplicaJoins)
		o, _, _ = l.primary.OrderBarrier(at)
		l.m.own(o)
		return o, true
	})
}
