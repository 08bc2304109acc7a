package member

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// Request is a request on its way through the primary, from when it is admitted until its reply may
// leave: a call's, or one of a stream's messages.
type Request struct {
	// Message is what is to be ordered. Admit says whose it is; whoever brings the request adds the
	// rest, if it is to have a turn (Member.Message). Without a seqNum it only reads.
	orderstate.Message

	received time.Duration
	leads    *Leading      // who has admitted it
	of       *knownSession // that it counts for; nil: none that is known here
	bytes    uint32        // that it counts for
	counts   bool          // it waits
	stable   bool          // at level Stable
	stage    passage
	GoesOn   bool // it is of a streaming call that has begun: it waits for replicas, where a call is refused
}

// passage is how far a request has come that is to be ordered.
type passage uint8

const (
	onItsWay passage = iota // to its turn
	ordered                 // this one, or a copy of it: its turn finishes (R7)
	gone                    // whoever brought it was done with it before: it won't be ordered
)

// These are the steps of a request at the primary, in their order. Each is one step for the
// lock, unless it waits.

// Admit waits until this replica may take requests, and judges one of so many bytes, whose header
// has passed wire.CheckRequest. The epoch that its source has acknowledged must be this primary's
// own (R9). One that was ordered before has its reply from there: then its place is returned, else
// 0.
func (m *Member) Admit(
	ctx context.Context, r *Request, h *wire.Header, bytes int,
) (before orderstate.OrderNum, err error) {
	received := time.Duration(0)
	if !r.GoesOn { // what a streaming call says leaves by the source's ticks
		received = m.Clock()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if id, answeredUpTo := h.Request(); r.MessageID != id { // else a turn of it may go on, and read it
		r.MessageID, r.AnsweredUpTo = id, answeredUpTo
	}
	r.received, r.bytes = received, uint32(bytes)
	r.stable = h.Level == pb.Level_LEVEL_STABLE || m.level() == understudy.Stable
	l, err := r.enter(ctx, m, h)
	if err != nil {
		return 0, err
	}
	if h.After != 0 {
		previous := orderstate.MessageID{Session: h.Session, SeqNum: h.SeqNum - orderstate.SeqNum(h.After)}
		if err := l.awaitPredecessor(ctx, previous); err != nil {
			m.sources.goesOn(r)
			return 0, err
		}
	}
	v, err := r.judge(ctx, l)
	if err == nil && v != orderstate.Fresh && v != orderstate.Duplicate {
		err = refusal(v)
	}
	if err != nil {
		m.sources.goesOn(r)
		return 0, err
	}
	if r.leads != l { // as above
		r.leads = l
	}
	if v == orderstate.Duplicate {
		before = l.primary.History().Place(r.MessageID)
	}
	return before, nil
}

// enter waits until this replica may take requests, refuses what isn't for this primary, or not of
// the session's source, or beyond its share, and does FIG. 9. The request counts from then on.
func (r *Request) enter(ctx context.Context, m *Member, h *wire.Header) (*Leading, error) {
	if m.leading() == nil && m.takingOver() == nil || h.DestEpoch != m.role.epoch() {
		return nil, ErrNotPrimary
	}
	if err := m.sources.owns(h); err != nil {
		return nil, err
	}
	l := m.ordering()
	m.sources.known[h.Session].says(r.SeqNum, h.PassOn)
	if err := m.sources.waits(r, h.Session); err != nil {
		if r.SeqNum != 0 && (l == nil || l.isKnown(r)) {
			return nil, ErrNotPrimary // it may have been ordered. So it comes again, perhaps when there is room
		}
		return nil, err
	}
	if l == nil {
		err := m.await(ctx, func() bool {
			return m.ordering() != nil || m.leading() == nil && m.takingOver() == nil
		})
		if l = m.ordering(); err != nil || l == nil || h.DestEpoch != l.primary.Epoch() {
			m.sources.goesOn(r)
			return nil, GaveUp(ctx)
		}
	}
	l.primary.Receive(h.Session, h.HeldUpTo, wire.Envelopes(h.DestOrderInfo)) // FIG. 9
	return l, nil
}

// judge says whether a request may go to its turn, once there is room for it: then it is fresh.
func (r *Request) judge(ctx context.Context, l *Leading) (orderstate.Verdict, error) {
	m, p, id := l.m, l.primary, r.MessageID
	if id.SeqNum == 0 {
		if !p.History().Known(id.Session) || !l.isEstablished(id.Session) {
			return orderstate.Unknown, nil
		}
		return orderstate.Fresh, r.checkRead(l)
	}
	for {
		v := p.Judge(id, r.AnsweredUpTo)
		if v != orderstate.Fresh {
			return v, nil
		}
		done, arriving := l.arriving[id]
		if !arriving {
			break
		}
		// A copy of this request is on its way to its turn: what becomes of it decides.
		if done == nil {
			done = make(chan struct{})
			l.arriving[id] = done
		}
		m.mu.Unlock()
		select {
		case <-done:
		case <-ctx.Done():
		}
		m.mu.Lock()
		if ctx.Err() != nil || l.over() {
			return 0, GaveUp(ctx)
		}
	}
	if !l.isEstablished(id.Session) {
		return orderstate.Unknown, nil // R11: nobody was told its number yet
	}
	if err := r.awaitFloor(ctx, l); err != nil {
		return 0, err
	}
	if err := l.room(ctx, id.Session); err != nil {
		return 0, err
	}
	l.arriving[id], r.stage = nil, onItsWay
	return orderstate.Fresh, nil
}

// isKnown says whether a request was ordered, or a copy of it is on its way to its turn.
func (l *Leading) isKnown(r *Request) bool {
	_, arriving := l.arriving[r.MessageID]
	return arriving || l.primary.Judge(r.MessageID, r.AnsweredUpTo) != orderstate.Fresh
}

// arrived: a request that was judged fresh has had its turn, or never will have it.
func (l *Leading) arrived(id orderstate.MessageID) {
	if done := l.arriving[id]; done != nil {
		close(done)
	}
	delete(l.arriving, id)
}

// Admitted says whether Admit has let the request in.
func (r *Request) Admitted() bool { return r.leads != nil }

// TakeTurn waits for a turn, and orders the request (FIG. 7). Without an error the turn goes on
// until EndTurn. A request whose caller has gone is dropped un-ordered; once ordered, the turn
// finishes (R7).
func (r *Request) TakeTurn(ctx context.Context) (orderstate.OrderInfo, error) {
	m := r.leads.m
	var waiting context.Context
	for {
		if err := m.Machine.Take(ctx); err != nil {
			return orderstate.OrderInfo{}, status.FromContextError(err).Err()
		}
		err := ctx.Err() // the turn was free, or came at the same time
		if err != nil {
			m.Machine.End()
			return orderstate.OrderInfo{}, status.FromContextError(err).Err()
		}
		o, err := r.order()
		if err == nil {
			return o, nil
		}
		m.Machine.End()
		if !errors.Is(err, errReplies) {
			return o, err
		}
		if waiting == nil { // all waits together
			var cancel context.CancelFunc
			waiting, cancel = withQuotaTimeout(ctx, reconcileTimeout)
			defer cancel()
		}
		if err := r.awaitReplies(ctx, waiting); err != nil {
			return o, err
		}
	}
}

// awaitReplies waits until the source of a request has declared that it has some of its replies,
// which waiting bounds. Whether this is the primary yet, its turn says.
func (r *Request) awaitReplies(ctx, waiting context.Context) error {
	own, within := r.leads.m.Machine.AwaitShare(waiting, r.Session)
	switch {
	case within:
		return nil
	case ctx.Err() != nil:
		return status.FromContextError(ctx.Err()).Err()
	default:
		memory := r.leads.m.Memory
		return errShare(
			"%d bytes of replies are kept for the session, since it hasn't declared that it has them; its share is a "+
				"sixteenth of the replica's memory (replica.Memory), or less while others have much: now %d of %d",
			own, memory.Share(), memory.Bound(),
		)
	}
}

// order is FIG. 7 for a request that has its turn. It takes mu.
func (r *Request) order() (orderstate.OrderInfo, error) {
	l := r.leads
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	if l.over() || !l.gate || r.stage == gone {
		return orderstate.OrderInfo{}, ErrNotPrimary
	}
	if err := l.inShare(r.Message); err != nil {
		return orderstate.OrderInfo{}, err
	}
	o, v, what := l.primary.Order(r.Message, l.now())
	push := what.Push || r.stable
	switch v {
	case orderstate.Fresh:
		r.stage = ordered
		l.m.sources.goesOn(r) // the log has it
		if what.Push {        // as it says when somebody doesn't hear the session
			l.Roster.sendToDeaf(r.MessageID)
		}
		l.Roster.passOn(r, !push)
		l.wakeSuccessor(r.MessageID)
	case orderstate.Duplicate:
		r.stage = ordered
		l.arrived(r.MessageID)
	}
	// what is stable is told once the turn is over
	l.m.after(moved{Moved: orderstate.Moved{Push: push}})
	l.Roster.awaited = l.Roster.awaited || r.stable
	if v != orderstate.Fresh {
		return o, refusal(v)
	}
	return o, nil
}

// Execute runs the handler of a call that has its turn.
func (r *Request) Execute(i *executor.Invocation, o orderstate.OrderInfo, said *executor.Reply) (value any) {
	return r.leads.m.Machine.Execute(i, o, r.AnsweredUpTo, said)
}

// EndTurn ends the turn of a request that was executed, however that has ended.
func (r *Request) EndTurn() {
	l, m := r.leads, r.leads.m
	m.mu.Lock()
	m.turned()
	l.arrived(r.MessageID)
	m.mu.Unlock()
	m.Machine.End()
}

// Read executes a read-only method between turns, of which it has seen all up to its orderNum.
func (r *Request) Read(ctx context.Context, i *executor.Invocation, said *executor.Reply) (value any, err error) {
	l, m := r.leads, r.leads.m
	place, err := m.Machine.TakeRead(ctx, i.Method)
	if err != nil {
		return nil, status.FromContextError(err).Err()
	}
	defer m.Machine.EndRead(place)
	m.mu.Lock()
	leads := !l.over() && l.gate
	seen := orderstate.OrderInfo{OrderNum: m.Machine.Executed()}
	if leads {
		seen.Time = l.now()
	}
	m.mu.Unlock()
	if !leads {
		return nil, ErrNotPrimary
	}
	return m.Machine.Read(ctx, i, seen, said), nil
}

// Drop is for who is done with a request, and may not have waited for its turn. One that isn't
// ordered then never will be.
func (r *Request) Drop() (dropped bool) {
	l, m := r.leads, r.leads.m
	m.mu.Lock()
	defer m.mu.Unlock()
	m.sources.goesOn(r)
	if r.stage == onItsWay {
		r.stage = gone
		l.arrived(r.MessageID)
	}
	return r.stage == gone
}

// IsOrdered says whether the request, or a copy of it, was ordered.
func (r *Request) IsOrdered() bool {
	if r.leads == nil {
		return false
	}
	r.leads.m.mu.Lock()
	defer r.leads.m.mu.Unlock()
	return r.stage == ordered
}

// Refuse notes that a request is refused, and returns the epoch, of which its source is told.
func (m *Member) Refuse(r *Request) orderstate.Epoch {
	m.Stats.Refused.Add(1)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.sources.goesOn(r)
	return m.role.epoch()
}

// This is what bounds the requests that wait at a replica: for its gate, for room, for their turns,
// or for their replies to leave.
const (
	maxRPCs          = 10_000
	MaxRPCsOfSession = 1_000 // and calls that share its stream
)

// waits counts a request of a session, or refuses it.
func (ss *sources) waits(r *Request, n orderstate.Session) error {
	size := int(r.bytes)
	of := ss.known[n]
	var own rpcs
	if of != nil {
		own = of.rpcs
	}
	if own.n >= MaxRPCsOfSession {
		return errSessionBusy
	}
	if ss.rpcs.n >= maxRPCs || size > 0 && !ss.m.Memory.Fits(own.bytes, size) {
		return errShare("%d RPCs of %d bytes wait for the session, and %d for all; a session may have %d, and an "+
			"eighth of the replica's memory (replica.Memory), or less while little is free: %d of %d bytes are taken",
			own.n, own.bytes, ss.rpcs.n, MaxRPCsOfSession, ss.m.Memory.Taken(), ss.m.Memory.Bound())
	}
	r.of = of
	ss.waitsOn(r)
	return nil
}

// waitsOn counts a request that can't be refused any more.
func (ss *sources) waitsOn(r *Request) {
	if r.counts {
		return
	}
	r.counts = true
	ss.rpcs.add(1, int(r.bytes))
	if r.of != nil {
		r.of.rpcs.add(1, int(r.bytes))
	}
	ss.counts()
}

// goesOn: a request doesn't wait any more.
func (ss *sources) goesOn(r *Request) {
	if !r.counts {
		return
	}
	r.counts = false
	ss.rpcs.add(-1, -int(r.bytes))
	if r.of != nil {
		r.of.rpcs.add(-1, -int(r.bytes))
	}
	ss.counts()
}

// counts tells the budget what is kept of requests. Whoever asks it for room has called this since
// that has changed.
func (ss *sources) counts() {
	memory, waiting := ss.m.Memory, ss.rpcs.bytes+ss.partial
	if h := ss.m.role.history(); h != nil {
		memory.Log.Set(h.Logged())
		memory.Shared(h.OpenSessions())
		waiting += h.Bytes() - h.Logged()
	}
	memory.Waiting.Set(waiting)
}

// rejectionMargin is the time reserved for a rejection to reach the caller before its deadline.
const rejectionMargin = 500 * time.Millisecond

// withQuotaTimeout limits a call's wait for memory. A deadline extends the limit, but the wait ends
// shortly before it: unlike DeadlineExceeded, a rejection proves that the call was not executed.
func withQuotaTimeout(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	if deadline, ok := ctx.Deadline(); ok {
		limit = max(limit, time.Until(deadline)-rejectionMargin)
	}
	return context.WithTimeout(ctx, limit)
}
