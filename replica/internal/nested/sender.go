package nested

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// maxSessionAttempts limits a call's tickets, in case the called group keeps expiring sessions.
const maxSessionAttempts = 3

var errMayHaveRun = status.Error(codes.Unknown,
	"understudy: nested call not sent: the group that this one replaces may have made it")

// Log is the primary's access to its group's log. Its methods fail only if ctx or the epoch ends.
type Log interface {
	// Append orders an update. Before it returns, it commits the writes of u and passes u to
	// Caller.ApplyUpdate.
	Append(ctx context.Context, u *pb.CallerUpdate) (orderstate.OrderNum, error)
	// AwaitStable waits until no failover can lose entry k.
	AwaitStable(ctx context.Context, k orderstate.OrderNum) error
	// IsOpen reports whether a turn that has started has yet to end.
	IsOpen(turn uint64) bool
}

// Config configures a Sender.
type Config struct {
	Log     Log
	Epoch   uint64
	Last    orderstate.OrderNum // the last entry that the Caller has applied
	Rows    *tables.DB          // has the outbox
	Callees *Callees
	Logger  *logs.Logger
	Clock   clock.Clock
	// Sign returns the call to send in place of one from the outbox, which it must not modify. nil
	// sends the calls as they are.
	Sign func(call *pb.OneWayCall, to turn.Callee, t turn.Ticket) *pb.OneWayCall
	// NewSessions keeps new calls out of the sessions of earlier epochs. It is required if a power
	// failure can lose stable entries on all replicas. A new call could otherwise reuse the seqNum
	// of a lost ticket, and receive that call's reply.
	NewSessions bool
	// Recovering means that the Sender completes the turns of a lost group. It issues no tickets,
	// because that group may have made the calls with tickets that are lost too. It leaves the
	// outbox and the idle sessions to a later primary.
	Recovering bool
	// OnDeadLetter is replay.Hooks.OnDeadLetter. It is nil outside unit tests.
	OnDeadLetter func(target, method string, err error)
}

// A Sender makes the nested calls of one primary. It is safe for concurrent use.
type Sender struct {
	cfg    Config
	log    *logs.Logger
	ctx    context.Context // ends with the epoch
	caller *Caller
	// updating is a semaphore, held from computing an update until it is applied. Results are
	// applied concurrently, but they only remove tickets.
	updating chan struct{}

	// These fields are guarded by caller.mu.
	spare  map[route][]*link // channels whose session is not in the log yet
	outbox outbox
}

// Lead returns the Sender for an epoch that lasts until ctx ends. The replica must have executed
// all entries of earlier epochs. The Sender starts to deliver the outbox, and resumes the sessions
// so that a takeover in a called group does not wait for the previous primary.
func (c *Caller) Lead(ctx context.Context, cfg Config) *Sender {
	s := &Sender{cfg: cfg, log: cfg.Logger, ctx: ctx, caller: c, updating: make(chan struct{}, 1),
		spare:  map[route][]*link{},
		outbox: outbox{queues: map[string]*queue{}, byKey: map[string]*message{}}}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sender = s

	// If this replica was the primary before, its channels have ended with that epoch.
	for _, t := range c.tickets {
		t.sent = false
	}
	for _, sess := range c.sessions {
		sess.link = nil
		if callee := cfg.Callees.find(sess.target); callee != nil && !cfg.Recovering {
			s.resume(sess, callee)
		}
	}

	if !cfg.Recovering {
		s.inheritMessages()
		go s.follow(cfg.Rows.Follow(tables.IsOutboxTable))
	}
	if len(c.tickets) > 0 {
		go s.dropOrphans()
	}
	return s
}

// interruptedError wraps an error of the Log. It must not become a call's result, because the next
// primary continues the call.
type interruptedError struct{ error }

// Call makes the nested call e, which a handler started while executing entry step. The caller must
// log the result, unless there is an error, which means that ctx or the epoch has ended. id
// identifies the call across primaries.
func (s *Sender) Call(
	ctx context.Context, id CallID, step orderstate.OrderNum, e *turn.Effect, info turn.EffectInfo,
) (turn.EffectResult, error) {
	res, err := s.call(ctx, id, step, e, info)
	if err == nil {
		return res, nil
	}
	if interrupted, ok := errors.AsType[interruptedError](err); ok {
		return res, interrupted.error
	}

	// If the handler may have made the call before a loss of data, the error must not suggest that
	// the call had no effect, or the handler might retry it or pay a refund. A read is exempt, or a
	// callee's outage would turn the calling timer into a dead letter.
	mayHaveRun := info.MayHaveRun || s.cfg.Recovering
	if mayHaveRun && !e.Call.IsReadOnly() {
		return s.withhold(id, e, "err", err), nil
	}

	// Any other error becomes the result that the handler sees.
	res.Err = err
	res.NoEffect = true // s.call guarantees that no attempt was or will be executed
	return res, nil
}

// withhold returns the error result for a call that is not sent, because the group may have made it
// before a loss of data. It logs a warning with the additional attributes attrs, because the
// handler's caller may be gone, and nobody else would learn of the call.
func (s *Sender) withhold(id CallID, e *turn.Effect, attrs ...any) turn.EffectResult {
	attrs = append([]any{"target", e.Call.Callee().Name(), "method", e.Label, "order_num", id.Turn}, attrs...)
	s.log.Warn("not sending a nested call that the replaced group may have made", attrs...)
	return turn.EffectResult{Err: errMayHaveRun}
}

// call makes the call e to another group, which a handler has started at entry step. An
// interruptedError means that ctx or the epoch has ended. Any other error means that this
// group's attempts had no effect.
func (s *Sender) call(
	ctx context.Context, id CallID, step orderstate.OrderNum, e *turn.Effect, info turn.EffectInfo,
) (res turn.EffectResult, err error) {
	// If the call has a ticket, an earlier primary may have sent it, so reuse that ticket. disabled
	// is true only in mutation tests.
	callee := e.Call.Callee()
	if g := s.inherit(callee, id); len(g.tickets) > 0 && !disabled(ruleInherit) {
		return s.sendTicketed(ctx, id, e, info, g)
	}

	plan, err := s.Plan(ctx, e.Call, info)
	if err != nil {
		return res, err
	}

	// An empty plan means that the callee need not deduplicate the call, so it gets no ticket. Like
	// any side effect, it still waits until no failover can undo the entry that has caused it.
	if plan == (turn.Plan{}) {
		if err := s.awaitStable(ctx, step); err != nil {
			return res, err
		}
		return e.Do(ctx, info), nil
	}

	// A one-way call is not sent now. Its result is the row that the turn adds to the outbox.
	if plan.OneWay != nil {
		value, err := EncodeCall(plan.OneWay)
		return turn.EffectResult{Message: value, OneWay: err == nil, NoEffect: true}, err // a rollback discards it
	}

	return s.sendTicketed(ctx, id, e, info, grant{})
}

// Plan decides how to make a call. If necessary, it connects to learn the callee's method options.
func (s *Sender) Plan(ctx context.Context, call turn.NestedCall, info turn.EffectInfo) (turn.Plan, error) {
	plan, err := call.Plan(ctx, info)
	isPlain := plan == (turn.Plan{}) // the call needs neither a ticket nor the outbox
	if err != nil || isPlain {
		return plan, err
	}

	// Tickets and the outbox refer to the called group by its name, which must be unambiguous.
	if err := s.cfg.Callees.checkUnique(call.Callee()); err != nil {
		return plan, err
	}

	// A tentative plan lacks the callee's method options, which arrive when a channel opens.
	if plan.Tentative {
		open := func(ch turn.Channel) (turn.Session, error) { return call.Open(ctx, ch) }
		if err := s.connect(route{callee: call.Callee()}, open); err != nil {
			return plan, err
		}
		if plan, err = call.Plan(ctx, info); err != nil {
			return plan, err
		}
	}

	// A later primary may have to deliver a one-way call, so every replica needs the connection.
	if plan.OneWay != nil {
		return plan, s.cfg.Callees.checkDeclared(call.Callee())
	}
	return plan, nil
}

// sendTicketed sends a handler's writing call to another group under a logged sequence number (a
// ticket), by which the callee recognizes a repetition. g has the ticket of an earlier primary, or
// is empty. sendTicketed retries with a new ticket, perhaps at another shard, only if the callee is
// certain never to execute the call under the old one (NotExecuted).
func (s *Sender) sendTicketed(
	ctx context.Context, id CallID, e *turn.Effect, info turn.EffectInfo, g grant,
) (res turn.EffectResult, err error) {
	open := func(ch turn.Channel) (turn.Session, error) { return e.Call.Open(ctx, ch) }
	way := e.Call.Route()

	for attempts := 0; attempts < maxSessionAttempts; {
		if len(g.tickets) == 0 {
			// This turn began in a lost group, which may have sent the call with a ticket that is
			// lost too. With a new one, the callee could execute it twice, so fail the call.
			if info.MayHaveRun || s.cfg.Recovering {
				return s.withhold(id, e), nil
			}

			// Find the group that now owns the call's slot, and log a ticket in a session with it.
			// issue calls open if it needs a new session.
			to, _, err := way.Locate(ctx)
			if err == nil {
				g, err = s.issue(route{callee: to}, open, id)
			}
			if err != nil {
				return turn.EffectResult{}, err
			}
		}

		// The callee refuses all further calls of an ended session, so stop issuing tickets in it.
		if res, err = s.send(ctx, e, info, g); err == nil && res.SessionEnded {
			err = s.retire(g.tickets[0].Session)
		}
		g = grant{} // another attempt needs a new ticket
		if err != nil || !res.NotExecuted {
			break
		}

		// A moving slot may redirect a call many times. The route limits that by time, so it uses
		// up no attempt.
		if res.Moved {
			way.Redirect(res) // the group no longer owns the slot, so the next Locate looks again
		} else {
			attempts++
		}
	}
	return res, err
}

// send waits until the ticket is stable, because a successor that lacked it would give the seqNum
// to another call. However the call ends, it stops delaying those with later tickets. disabled is
// true only in mutation tests.
func (s *Sender) send(
	ctx context.Context, e *turn.Effect, info turn.EffectInfo, g grant,
) (turn.EffectResult, error) {
	t := g.tickets[0]
	defer t.Channel.Unreserve(t.Session, t.SeqNum)
	if disabled(ruleStable) {
		g.loggedBy = 0
	}
	if err := s.awaitStable(ctx, g.loggedBy); err != nil {
		return turn.EffectResult{}, err
	}
	info.Ticket = t
	return e.Do(ctx, info), nil
}

func (s *Sender) awaitStable(ctx context.Context, k orderstate.OrderNum) error {
	if err := s.cfg.Log.AwaitStable(ctx, k); err != nil {
		return interruptedError{err}
	}
	return nil
}

// update runs f, which may call append, with caller.mu held and no other update in progress.
func (s *Sender) update(f func() error) error {
	s.updating <- struct{}{}
	defer func() { <-s.updating }()
	s.caller.mu.Lock()
	defer s.caller.mu.Unlock()
	if err := s.ctx.Err(); err != nil {
		return interruptedError{err}
	}
	return f()
}

// append logs and applies u. It must be called within update, and unlocks caller.mu meanwhile.
func (s *Sender) append(u *pb.CallerUpdate) (orderstate.OrderNum, error) {
	s.caller.mu.Unlock()
	k, err := s.cfg.Log.Append(s.ctx, u)
	s.caller.mu.Lock()
	if err = cmp.Or(err, s.ctx.Err()); err != nil {
		return 0, interruptedError{err}
	}
	return k, nil
}

// dropOrphans closes the tickets that nothing waits for: those of a request that an operator has
// skipped, and those of rows that were dropped with their slot. They would block later ones
// forever.
func (s *Sender) dropOrphans() {
	s.caller.mu.Lock()
	ids := slices.Collect(maps.Keys(s.caller.tickets))
	s.caller.mu.Unlock()

	// A ticket is still needed while its turn is open or, for a one-way call, its row exists.
	ids = slices.DeleteFunc(ids, func(id CallID) bool {
		if id.row == "" {
			return s.cfg.Log.IsOpen(id.Turn)
		}
		return s.readRow(id.row).Value != nil
	})

	_ = s.update(func() (err error) { // if the epoch has ended, the next primary closes them
		u := new(pb.CallerUpdate)
		for _, id := range ids {
			if s.caller.tickets[id] != nil && s.outbox.get(id.row) == nil { // the call may just have ended
				u.Closed = append(u.Closed, id.toProto())
			}
		}
		if len(u.Closed) > 0 {
			_, err = s.append(u)
		}
		return err
	})
}
