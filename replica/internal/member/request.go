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

	received  time.Duration
	primary   *Primary     // who has admitted it
	info      *sessionInfo // that it counts for; nil: none that is known here
	bytes     uint32       // that it counts for
	charged   bool         // it waits
	stable    bool         // at level Stable
	stage     requestStage
	MidStream bool // it is of a streaming call that has begun: it waits for replicas, where a call is refused
}

// passage is how far a request has come that is to be ordered.
type requestStage uint8

const (
	requestPending requestStage = iota // to its turn
	requestOrdered                     // this one, or a copy of it: its turn finishes (R7)
	requestDropped                     // whoever brought it was done with it before: it won't be ordered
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
	if !r.MidStream { // what a streaming call says leaves by the source's ticks
		received = m.Clock()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if id, answeredUpTo := h.Request(); r.MessageID != id { // else a turn of it may go on, and read it
		r.MessageID, r.AnsweredUpTo = id, answeredUpTo
	}
	r.received, r.bytes = received, uint32(bytes)
	r.stable = h.Level == pb.Level_LEVEL_STABLE || m.level() == understudy.Stable
	pr, err := r.enter(ctx, m, h)
	if err != nil {
		return 0, err
	}
	if h.After != 0 {
		previous := orderstate.MessageID{Session: h.Session, SeqNum: h.SeqNum - orderstate.SeqNum(h.After)}
		if err := pr.awaitPredecessor(ctx, previous); err != nil {
			m.clients.releaseQuota(r)
			return 0, err
		}
	}
	v, err := r.classify(ctx, pr)
	if err == nil && v != orderstate.Fresh && v != orderstate.Duplicate {
		err = verdictError(v)
	}
	if err != nil {
		m.clients.releaseQuota(r)
		return 0, err
	}
	if r.primary != pr { // as above
		r.primary = pr
	}
	if v == orderstate.Duplicate {
		before = pr.state.History().OrderNumOf(r.MessageID)
	}
	return before, nil
}

// enter waits until this replica may take requests, refuses what isn't for this primary, or not of
// the session's source, or beyond its share, and does FIG. 9. The request counts from then on.
func (r *Request) enter(ctx context.Context, m *Member, h *wire.Header) (*Primary, error) {
	if m.primary() == nil && m.takeover() == nil || h.DestEpoch != m.role.epoch() {
		return nil, ErrNotPrimary
	}
	if err := m.clients.checkToken(h); err != nil {
		return nil, err
	}
	pr := m.servingPrimary()
	m.clients.known[h.Session].setRelay(r.SeqNum, h.Relay)
	if err := m.clients.acquireQuota(r, h.Session); err != nil {
		if r.SeqNum != 0 && (pr == nil || pr.isKnown(r)) {
			return nil, ErrNotPrimary // it may have been ordered. So it comes again, perhaps when there is room
		}
		return nil, err
	}
	if pr == nil {
		err := m.await(ctx, func() bool {
			return m.servingPrimary() != nil || m.primary() == nil && m.takeover() == nil
		})
		if pr = m.servingPrimary(); err != nil || pr == nil || h.DestEpoch != pr.state.Epoch() {
			m.clients.releaseQuota(r)
			return nil, WaitError(ctx)
		}
	}
	pr.state.Receive(h.Session, h.HeldUpTo, wire.Envelopes(h.DestOrderInfo)) // FIG. 9
	return pr, nil
}

// judge says whether a request may go to its turn, once there is room for it: then it is fresh.
func (r *Request) classify(ctx context.Context, pr *Primary) (orderstate.Verdict, error) {
	m, p, id := pr.m, pr.state, r.MessageID
	if id.SeqNum == 0 {
		if !p.History().Known(id.Session) || !pr.isEstablished(id.Session) {
			return orderstate.Unknown, nil
		}
		return orderstate.Fresh, r.checkRead(pr)
	}
	for {
		v := p.Classify(id, r.AnsweredUpTo)
		if v != orderstate.Fresh {
			return v, nil
		}
		done, arriving := pr.arriving[id]
		if !arriving {
			break
		}
		// A copy of this request is on its way to its turn: what becomes of it decides.
		if done == nil {
			done = make(chan struct{})
			pr.arriving[id] = done
		}
		m.mu.Unlock()
		select {
		case <-done:
		case <-ctx.Done():
		}
		m.mu.Lock()
		if ctx.Err() != nil || pr.isOver() {
			return 0, WaitError(ctx)
		}
	}
	if !pr.isEstablished(id.Session) {
		return orderstate.Unknown, nil // R11: nobody was told its number yet
	}
	if err := r.awaitFloor(ctx, pr); err != nil {
		return 0, err
	}
	if err := pr.awaitLogSpace(ctx, id.Session); err != nil {
		return 0, err
	}
	pr.arriving[id], r.stage = nil, requestPending
	return orderstate.Fresh, nil
}

// isKnown says whether a request was ordered, or a copy of it is on its way to its turn.
func (pr *Primary) isKnown(r *Request) bool {
	_, arriving := pr.arriving[r.MessageID]
	return arriving || pr.state.Classify(r.MessageID, r.AnsweredUpTo) != orderstate.Fresh
}

// arrived: a request that was judged fresh has had its turn, or never will have it.
func (pr *Primary) finishArrival(id orderstate.MessageID) {
	if done := pr.arriving[id]; done != nil {
		close(done)
	}
	delete(pr.arriving, id)
}

// Admitted says whether Admit has let the request in.
func (r *Request) Admitted() bool { return r.primary != nil }

// TakeTurn waits for a turn, and orders the request (FIG. 7). Without an error the turn goes on
// until EndTurn. A request whose caller has gone is dropped un-ordered; once ordered, the turn
// finishes (R7).
func (r *Request) TakeTurn(ctx context.Context) (orderstate.OrderInfo, error) {
	m := r.primary.m
	var waiting context.Context
	for {
		if err := m.Executor.AcquireTurn(ctx); err != nil {
			return orderstate.OrderInfo{}, status.FromContextError(err).Err()
		}
		err := ctx.Err() // the turn was free, or came at the same time
		if err != nil {
			m.Executor.ReleaseTurn()
			return orderstate.OrderInfo{}, status.FromContextError(err).Err()
		}
		o, err := r.order()
		if err == nil {
			return o, nil
		}
		m.Executor.ReleaseTurn()
		if !errors.Is(err, errReplyQuota) {
			return o, err
		}
		if waiting == nil { // all waits together
			var cancel context.CancelFunc
			waiting, cancel = withQuotaTimeout(ctx, reconcileTimeout)
			defer cancel()
		}
		if err := r.awaitReplyQuota(ctx, waiting); err != nil {
			return o, err
		}
	}
}

// awaitReplies waits until the source of a request has declared that it has some of its replies,
// which waiting bounds. Whether this is the primary yet, its turn says.
func (r *Request) awaitReplyQuota(ctx, waiting context.Context) error {
	own, within := r.primary.m.Executor.AwaitQuota(waiting, r.Session)
	switch {
	case within:
		return nil
	case ctx.Err() != nil:
		return status.FromContextError(ctx.Err()).Err()
	default:
		memory := r.primary.m.Memory
		return errQuota(
			"%d bytes of replies are kept for the session, since it hasn't declared that it has them; its share is a "+
				"sixteenth of the replica's memory (replica.Memory), or less while others have much: now %d of %d",
			own, memory.ReplyQuota(), memory.Limit(),
		)
	}
}

// order is FIG. 7 for a request that has its turn. It takes mu.
func (r *Request) order() (orderstate.OrderInfo, error) {
	pr := r.primary
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	if pr.isOver() || !pr.serving || r.stage == requestDropped {
		return orderstate.OrderInfo{}, ErrNotPrimary
	}
	if err := pr.checkReplyQuota(r.Message); err != nil {
		return orderstate.OrderInfo{}, err
	}
	o, v, ch := pr.state.Order(r.Message, pr.now())
	push := ch.Push || r.stable
	switch v {
	case orderstate.Fresh:
		r.stage = requestOrdered
		pr.m.clients.releaseQuota(r) // the log has it
		if ch.Push {                 // as it says when somebody doesn't hear the session
			pr.Tracker.sendToDetached(r.MessageID)
		}
		pr.Tracker.relay(r, !push)
		pr.wakeSuccessor(r.MessageID)
	case orderstate.Duplicate:
		r.stage = requestOrdered
		pr.finishArrival(r.MessageID)
	}
	// what is stable is told once the turn is over
	pr.m.notify(changes{Changes: orderstate.Changes{Push: push}})
	pr.Tracker.flushPending = pr.Tracker.flushPending || r.stable
	if v != orderstate.Fresh {
		return o, verdictError(v)
	}
	return o, nil
}

// Execute runs the handler of a call that has its turn.
func (r *Request) Execute(i *executor.Invocation, o orderstate.OrderInfo, reply *executor.Reply) (value any) {
	return r.primary.m.Executor.Execute(i, o, r.AnsweredUpTo, reply)
}

// EndTurn ends the turn of a request that was executed, however that has ended.
func (r *Request) EndTurn() {
	pr, m := r.primary, r.primary.m
	m.mu.Lock()
	m.finishTurn()
	pr.finishArrival(r.MessageID)
	m.mu.Unlock()
	m.Executor.ReleaseTurn()
}

// Read executes a read-only method between turns, of which it has seen all up to its orderNum.
func (r *Request) Read(ctx context.Context, i *executor.Invocation, reply *executor.Reply) (value any, err error) {
	pr, m := r.primary, r.primary.m
	slot, err := m.Executor.AcquireRead(ctx, i.Method)
	if err != nil {
		return nil, status.FromContextError(err).Err()
	}
	defer m.Executor.ReleaseRead(slot)
	m.mu.Lock()
	serving := !pr.isOver() && pr.serving
	seen := orderstate.OrderInfo{OrderNum: m.Executor.Executed()}
	if serving {
		seen.Time = pr.now()
	}
	m.mu.Unlock()
	if !serving {
		return nil, ErrNotPrimary
	}
	return m.Executor.Read(ctx, i, seen, reply), nil
}

// Drop is for who is done with a request, and may not have waited for its turn. One that isn't
// ordered then never will be.
func (r *Request) Drop() (dropped bool) {
	pr, m := r.primary, r.primary.m
	m.mu.Lock()
	defer m.mu.Unlock()
	m.clients.releaseQuota(r)
	if r.stage == requestPending {
		r.stage = requestDropped
		pr.finishArrival(r.MessageID)
	}
	return r.stage == requestDropped
}

// IsOrdered says whether the request, or a copy of it, was ordered.
func (r *Request) IsOrdered() bool {
	if r.primary == nil {
		return false
	}
	r.primary.m.mu.Lock()
	defer r.primary.m.mu.Unlock()
	return r.stage == requestOrdered
}

// Refuse notes that a request is refused, and returns the epoch, of which its source is told.
func (m *Member) Reject(r *Request) orderstate.Epoch {
	m.Stats.Rejected.Add(1)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.clients.releaseQuota(r)
	return m.role.epoch()
}

// This is what bounds the requests that wait at a replica: for its gate, for room, for their turns,
// or for their replies to leave.
const (
	maxRPCs           = 10_000
	MaxRPCsPerSession = 1_000 // and calls that share its stream
)

// waits counts a request of a session, or refuses it.
func (cl *clients) acquireQuota(r *Request, n orderstate.Session) error {
	size := int(r.bytes)
	info := cl.known[n]
	var own rpcUsage
	if info != nil {
		own = info.rpcs
	}
	if own.n >= MaxRPCsPerSession {
		return errSessionBusy
	}
	if cl.rpcs.n >= maxRPCs || size > 0 && !cl.m.Memory.FitsRequest(own.bytes, size) {
		return errQuota("%d RPCs of %d bytes wait for the session, and %d for all; a session may have %d, and an "+
			"eighth of the replica's memory (replica.Memory), or less while little is free: %d of %d bytes are taken",
			own.n, own.bytes, cl.rpcs.n, MaxRPCsPerSession, cl.m.Memory.Used(), cl.m.Memory.Limit())
	}
	r.info = info
	cl.chargeQuota(r)
	return nil
}

// waitsOn counts a request that can't be refused any more.
func (cl *clients) chargeQuota(r *Request) {
	if r.charged {
		return
	}
	r.charged = true
	cl.rpcs.add(1, int(r.bytes))
	if r.info != nil {
		r.info.rpcs.add(1, int(r.bytes))
	}
	cl.updateBudget()
}

// goesOn: a request doesn't wait any more.
func (cl *clients) releaseQuota(r *Request) {
	if !r.charged {
		return
	}
	r.charged = false
	cl.rpcs.add(-1, -int(r.bytes))
	if r.info != nil {
		r.info.rpcs.add(-1, -int(r.bytes))
	}
	cl.updateBudget()
}

// counts tells the budget what is kept of requests. Whoever asks it for room has called this since
// that has changed.
func (cl *clients) updateBudget() {
	memory, waiting := cl.m.Memory, cl.rpcs.bytes+cl.partial
	if h := cl.m.role.history(); h != nil {
		memory.Log.Set(h.Logged())
		memory.SetSessions(h.OpenSessions())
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
