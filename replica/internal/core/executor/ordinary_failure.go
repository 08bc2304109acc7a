package executor

import (
	"cmp"
	"context"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/retry"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

// The server's interceptors decide what the caller of a failed ordinary handler receives. They may
// mask a password in the error, or run the handler again. So the run gets no entry, and package
// frontend orders their result in another turn, through Invocation.InPlace.

// A FailedRun is the error of a run that was discarded because its call has failed.
type FailedRun struct{ Reply replies.Reply }

func (f *FailedRun) Error() string { return "replica: the handler has failed" }

// IsOneWayCall reports whether a call of m with the given metadata is one-way: the method is
// declared so, or the call comes from an outbox (wire.MessageKey). Each failure of such a call
// needs a log entry. Its sender would otherwise conclude that the call was rejected, and resend it.
func (m *Method) IsOneWayCall(caller metadata.MD) bool {
	return m.OneWay || len(caller[wire.MessageKey]) > 0
}

// isIntercepted reports whether the turn belongs to an RPC (t.live) whose result passes through
// server interceptors of the user's. That of a timer does not.
func (t *Turn) isIntercepted() bool { return t.live != nil && t.live.IsIntercepted }

// checkFailure runs when the handler has returned. It returns nil if r.reply can be logged as it
// is. It returns a *FailedRun if the handler has failed, and either the server's interceptors must
// see the error first, or the error needs no entry.
func (r *ordinaryRun) checkFailure() error {
	t := r.t

	// The mark of setOwnError is a key in the trailer, which UserTrailer removes.
	r.reply.Trailer = r.reply.UserTrailer() // or a handler could forge the mark that bypasses the interceptors

	// A panic in a goroutine of understudy.Go, or a failed table operation, fails the call even if
	// the handler has returned a response. Sanitize makes the error valid UTF-8 and limits its
	// size.
	if err := cmp.Or(r.panicError(), t.env.Tx.Err()); err != nil {
		r.reply.SetError(err)
		r.reply.Sanitize(t.method.Name) // the error may quote a key
	}

	// A success is always logged, and so is the failure of a timer (t.wake), which must back off.
	if r.reply.Status == nil || t.wake != nil {
		return nil
	}

	// The handler has returned RetryOnChange. The call's entry is its place among the waiting
	// calls, so it must get that entry before it frees its keys. A later call could otherwise take
	// what it waits for. A call from an outbox (isMessage) never waits.
	if r.reply.WaitMs > 0 && !t.isMessage {
		if t.isIntercepted() {
			r.hideWaitError()
		}
		return nil
	}

	// Any code but Unknown and Internal tells the caller that the call was refused, or may be
	// retried. Such a promise needs an entry, as does each failure of a one-way call. Without
	// interceptors the result is known already, so this turn can log it.
	needsEntry := !retry.PromisesNothing(codes.Code(r.reply.Code())) || t.method.IsOneWayCall(t.caller)
	if needsEntry && !t.isIntercepted() {
		return nil
	}
	return &FailedRun{r.reply}
}

// hideWaitError keeps the handler's error out of the log after RetryOnChange, because the
// interceptors have not had a chance to mask it. The entry gets a placeholder with the same
// timeout, and r.waiting keeps the real reply for LiveReply.
func (r *ordinaryRun) hideWaitError() {
	r.waiting = new(r.reply)
	r.reply = replies.Reply{}
	r.setOwnError(wire.ErrWaitNotLogged)
	r.reply.WaitMs = r.waiting.WaitMs // the timeout of RetryOnChange, which setting an error clears
}

// LiveReply returns the reply of a handler that has returned RetryOnChange, for the RPC that has
// run it. That is the logged reply, unless hideWaitError has replaced it with a placeholder.
func (t *Turn) LiveReply() *replies.Reply {
	if t.run == nil || t.run.waiting == nil { // t.run is nil unless this replica ran the handler as an ordinary one
		return t.reply
	}

	// Complete the real reply as the turn has completed the logged one: with its entry, and with
	// whether its code allows a retry, given that the handler's writes were rolled back.
	live := t.run.waiting
	live.OrderNum = t.reply.OrderNum
	live.Retryable = retry.IsTemporary(codes.Code(live.Code()), retry.RolledBack)
	return live
}

// failAfterTimeout returns the FailedRun of a handler whose context has ended, for example because
// an interceptor has set a timeout. The handler has then lost its keys, and may have seen
// inconsistent rows. So its own error counts only if it reports the end of the context.
func (r *ordinaryRun) failAfterTimeout() error {
	failed := &FailedRun{r.reply}
	failed.Reply.WaitMs = 0 // even after RetryOnChange, the call must not wait

	switch code := codes.Code(r.reply.Code()); {
	case code == codes.DeadlineExceeded, code == codes.Canceled: // keep the handler's error
	case r.ctx.rpc.Err() != nil: // the RPC's own context has ended
		failed.Reply.SetError(r.ctx.rpc.Err())
	default: // the library's limit on the handler's time has passed
		failed.Reply.SetError(errHandlerTimeout(r.t.method.Name))
	}
	return failed
}

// setOwnError fails the run with an error of the library, and marks the reply as final, so that the
// server's interceptors cannot change it. It is logged before they see it. For example, they could
// turn the temporary error of a full quota into FailedPrecondition. The caller would take that
// refusal as definite, but its idempotency key would not store it, and a late duplicate of the call
// could still succeed.
func (r *ordinaryRun) setOwnError(err error) {
	r.reply.SetError(err)
	if r.t.isIntercepted() {
		r.reply.MarkFinal()
	}
}

// interceptOnce calls a writing handler through the replicated interceptors. It fails the call if
// they run the handler twice, or hide its failure. They share the handler's transaction, so they
// would commit two runs, or a failed one.
//
// Unlike the server's interceptors, the replicated ones (m.interceptor) run inside the turn,
// wherever the handler does.
func (m *Method) interceptOnce(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	var runs struct{ begun, succeeded atomic.Int32 } // an interceptor may use several goroutines
	reply, err := m.interceptor(ctx, req, info, func(ctx context.Context, req any) (any, error) {
		if runs.begun.Add(1) > 1 {
			return nil, errRunReused(m.Name)
		}
		reply, err := handler(ctx, req)
		if err == nil {
			runs.succeeded.Add(1)
		}
		return reply, err
	})

	begun := runs.begun.Load()
	hidesFailure := err == nil && runs.succeeded.Load() < begun
	if begun > 1 || hidesFailure {
		return nil, errRunReused(m.Name)
	}
	return reply, err
}

// errRunReused returns the error of interceptOnce.
func errRunReused(method string) error {
	return status.Errorf(codes.Internal, "understudy: a replicated interceptor has called the handler of %s twice, "+
		"or has hidden its error, so nothing was committed; make it a server interceptor", method)
}
