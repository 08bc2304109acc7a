package executor

import (
	"cmp"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/retry"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/state/idempotency"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

var (
	errKeyReused = status.Error(codes.InvalidArgument,
		"understudy: the idempotency key was already used for another request")
	errReplyNotKept = status.Error(codes.FailedPrecondition,
		"understudy: the call with this idempotency key was executed; its reply was too large or old to keep")
	errStreamRepeated = status.Error(codes.Aborted,
		"understudy: a stream with this idempotency key was already opened")
)

// executionLog implements idempotency.Log.
type executionLog struct{ *Machine }

func (l executionLog) AwaitExecuted(k orderstate.OrderNum) {
	_ = l.steps.awaitSteps(k) // fails only if the incarnation has ended
}

// bindIdempotencyKey prepares a new turn for deduplication. If the request has an idempotency key,
// it sets t.idempotent, which identifies the record that stores the call's reply for retries.
// t.keys are different: they are the keys of the rows that the turn locks, or nil for all rows.
func (t *Turn) bindIdempotencyKey() {
	if t.scope == scopeNone { // no handler will run
		return
	}

	// A call from an outbox has a message ID, which serves as its idempotency key if it has none.
	t.principal = wire.Principal(t.caller)
	t.idempotent = idempotency.NewCall(t.method.Name, t.caller, t.message)
	if id := t.caller[wire.MessageKey]; len(id) > 0 && !t.method.IsStreaming() {
		t.isMessage = true
		if t.idempotent == nil {
			t.idempotent = idempotency.NewMessage(t.method.Name, t.caller, t.message)
		}
	}
	if t.idempotent == nil {
		return
	}

	// A call without row keys names one shard in its metadata (its scope), or else addresses the
	// whole service. Record the scope, so that the reply for one never answers a call for another.
	// A call to the whole service is global: its record belongs to the slot of the empty key. A
	// call from an outbox needs no slot, because its retries go to the same group.
	locksAllRows := t.keys == nil && t.scope == scopeKeys
	if locksAllRows {
		t.isGlobal = scopeOf(t.caller) == "" && !t.isMessage
		t.idempotent.SetScope(scopeOf(t.caller))
	}

	// The record must move with the call's slot, because a retry goes to the slot's new owner.
	if keys := t.slotKeys(); keys != nil {
		t.idempotent.SetSlot(slot.Of(keys[0]))
	}

	// Lock the idempotency key too, unless the turn locks all rows anyway. Two calls with that key
	// but different rows would otherwise run in parallel, and the replicas could disagree on which
	// one was first.
	// A caller may name that lock as a row's key, and the keys of a locks.Request must be distinct.
	if key := t.idempotent.LockKey(); t.keys != nil && !slices.Contains(t.keys, key) {
		t.lock.Keys = append(slices.Clip(t.keys), key)
	}
}

// slotKeys returns the keys whose slot the group must own, or nil. A call to the whole service uses
// the slot of the empty key, so that the record of its idempotency key moves to where a retry runs.
func (t *Turn) slotKeys() []string {
	if t.isGlobal {
		return []string{""}
	}
	return t.keys
}

// runOnce runs a unary handler, unless an earlier call had the same idempotency key.
func (t *Turn) runOnce(caller metadata.MD, call handlerCall) {
	if t.idempotent != nil {
		if row := t.m.idempotent.Get(t.idempotent, t.retentionEntry(t.entry.OrderNum)); row != nil {
			t.fail(t.replayReply(row))
			return
		}
		defer t.storeReply() // also after runtime.Goexit
	}

	// Deferred calls run in reverse order. The other two depend on what markRetryable decides.
	defer t.expectReturn()
	defer t.markRetryable()
	t.runUnary(caller, call)
}

// markRetryable records in the reply whether the call has failed temporarily, or may wait. The
// decision depends only on the log, so all replicas make the same one.
func (t *Turn) markRetryable() {
	evidence := retry.Executed
	if t.isRepeatable() {
		evidence = retry.RolledBack
	}

	// WaitMs is set after RetryOnChange, and makes the client wait and then send a new call. That
	// would perform the side effects a second time, so clear it. A call from an outbox (isMessage)
	// never waits. For a primary-only handler, primaryRun.output has decided already.
	hasEffects := t.effects != nil && !t.method.PrimaryOnly
	if t.isMessage || hasEffects {
		t.reply.WaitMs = 0
	}

	t.reply.Retryable = retry.IsTemporary(codes.Code(t.reply.Status.GetCode()), evidence)
}

// isRepeatable reports whether a failed handler can run again without repeating any of its work.
// Only tables roll back.
func (t *Turn) isRepeatable() bool {
	return t.scope == scopeKeys && (t.effects == nil || !t.effects.unrepeatable)
}

// storeReply records the turn's reply under its idempotency key, so that a later call with that key
// receives the reply instead of running the handler.
func (t *Turn) storeReply() {
	// No log entry is running a turn that has given up on a side effect, as when the replica
	// replaces its state. The other replicas do not have this reply.
	if !t.step.running {
		return
	}

	// After a temporary error or RetryOnChange, the writes were rolled back.
	if t.reply.Retryable || t.reply.WaitMs > 0 { // a retry runs the handler again
		return
	}

	// Do not store Unknown or Internal for a task. It repeats its call until it succeeds, so it
	// would receive the stored error for a whole day, even after the bug was fixed. Those codes
	// promise its caller nothing. A refusal such as FailedPrecondition does, and stays stored, or a
	// late duplicate could succeed after the task has refunded.
	code := codes.Code(t.reply.Code())
	isBug := retry.PromisesNothing(code) && t.isRepeatable()

	// Entries of an earlier protocol have stored such errors, and must replay alike.
	if isBug && t.idempotent.IsOfTask() && t.protocol >= format.TaskErrorProtocol {
		return
	}

	// A call from an outbox may have only a message ID as its key. The outbox never resends a call
	// that has taken effect, so the record is usually unnecessary. It is needed if side effects
	// have derived their keys from the ID: should a client repeat that ID, the handler would commit
	// again, while the external system drops its actions as duplicates.
	if t.idempotent.IsMessage() && !t.hasUsedEffectKeys() {
		return
	}

	// Disable gRPC's automatic retries, which would only receive the stored error.
	if t.reply.Status != nil {
		t.reply.SetTrailer("grpc-retry-pushback-ms", "-1")
	}

	// Omit the order number and the message ID, because a repeated reply gets those of the retry.
	// Encoding cannot fail, because Reply.Sanitize has validated the handler's reply.
	stored := *t.reply
	stored.OrderNum = 0
	p, _ := replies.ToProto(orderstate.MessageID{}, &stored)
	encoded, _ := Marshal(p)

	// A record belongs to the slot of its call's row key, which is the unit that moves between
	// shards. If an upgrade has changed the method's key option during the turn, a retry has
	// another slot, so let the record match any.
	call := *t.idempotent
	if t.hasOutdatedKeys() {
		call.SetAnySlot()
	}

	// retentionEntry supplies the time from which the record ages.
	t.m.idempotent.Put(&call, t.retentionEntry(t.step.orderNum), encoded)
}

// replayReply makes a stored reply the turn's. It keeps the turn's own place in the log, so it is
// sent no earlier than the original. It fails if the idempotency key was used for another request,
// or its record has not kept the reply.
func (t *Turn) replayReply(row *idempotency.Row) error {
	switch {
	case !row.Matches(t.idempotent):
		return errKeyReused
	case row.Dropped:
		return errReplyNotKept
	}

	var p pb.LoggedReply
	decodeErr := Unmarshal(row.Reply, &p)
	stored, err := replies.FromProto(&p)
	if err := cmp.Or(decodeErr, err); err != nil {
		return err
	}

	*t.reply = *stored
	t.reply.Known = []byte{} // each replica may have stored another encoding
	t.reply.SetTrailer("idempotent-replayed", "true")
	return nil
}

// openOnce ends a stream that the turn has opened, before its handler runs, if an earlier call had
// the same idempotency key.
func (t *Turn) openOnce(st *Stream) {
	switch row := t.m.idempotent.Get(t.idempotent, t.retentionEntry(t.entry.OrderNum)); {
	case row == nil:
		t.m.idempotent.Put(t.idempotent, t.retentionEntry(t.entry.OrderNum), nil)
		return
	case row.Matches(t.idempotent):
		st.abort(errStreamRepeated)
	default:
		st.abort(errKeyReused)
	}
	st.abandon()
}

// DecodeReply returns the response or the error in a reply of the method.
func (m *Method) DecodeReply(r *replies.Reply) (any, error) {
	if err := r.Err(); err != nil {
		return nil, err
	}
	response := m.NewReply()
	return response, Unmarshal(r.Payload, response)
}
