package executor

import (
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

// A repeatRisk states whether a new call could repeat an effect of a failed unary handler, which a
// rollback does not undo: a side effect or a nested write.
type repeatRisk struct {
	// onRetry is set if the same request could, even with the call's idempotency key.
	onRetry bool

	// onNewKey is set if a request with another idempotency key could.
	onNewKey bool
}

// An errorSource names what has failed a call. Its text is part of the logged reply.
type errorSource string

const (
	fromHandler errorSource = "the handler"
	fromTable   errorSource = "a table operation"
)

// report returns the error that the caller receives in place of err, which may be nil.
//
// Some codes tell the caller that nothing was executed, so it sends a new call. If that call could
// repeat an effect, for example charge a card again, the code becomes Unknown. The message keeps
// the original code and text, and the details are dropped.
func (r repeatRisk) report(source errorSource, err error) error {
	if !r.isMisleading(source, err) {
		return err
	}
	return status.Errorf(codes.Unknown,
		"understudy: %s failed after a side effect or nested call, which is not rolled back: %v", source, err)
}

// correct applies report to the error in a handler's reply, if it has one.
func (r repeatRisk) correct(reply *replies.Reply) {
	if err := reply.Err(); r.isMisleading(fromHandler, err) {
		reply.SetError(r.report(fromHandler, err))
	}
}

// isMisleading reports whether err invites a new call that could repeat an effect.
func (r repeatRisk) isMisleading(source errorSource, err error) bool {
	// The state quota refuses a call only before its first effect.
	if _, isRefusal := errors.AsType[quotaError](err); isRefusal {
		return false
	}

	// After these errors of a table, the caller may have to change its request, for example to
	// write less. It then cannot keep its idempotency key.
	code := status.Code(err)
	needsNewKey := code == codes.FailedPrecondition || code == codes.ResourceExhausted
	if source == fromTable && needsNewKey {
		return r.onRetry || r.onNewKey
	}

	invitesRetry := code == codes.Unavailable || code == codes.ResourceExhausted || code == codes.Aborted
	return invitesRetry && r.onRetry
}

// repeatRisk returns the risk of the turn's handler, which every replica has run.
func (t *Turn) repeatRisk() repeatRisk {
	if t.effects == nil {
		return repeatRisk{}
	}
	return repeatRisk{onRetry: t.effects.unrepeatable, onNewKey: len(t.effects.names) > 0}
}

// repeatRisk returns the risk of a primary-only handler, which can neither make a nested write nor
// repeat the name of a side effect. It requires r.mu.
func (r *primaryRun) repeatRisk() repeatRisk {
	hasEffects := len(r.names) > 0

	// In a second run after a failover (Retry), the first may have had side effects that this one
	// has not reached.
	mayHaveEffects := hasEffects || r.info.Retry
	return repeatRisk{onRetry: mayHaveEffects && !r.t.hasStableKeys(), onNewKey: hasEffects}
}
