package executor

import (
	"context"
	"errors"

	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// Admission control counts only the request of an ordinary handler. The log counts its outcome (the
// writes and the reply) only once that is an entry. In between, the rules in this file limit the
// memory of large outcomes.

// awaitOutcomes delays a handler while too many bytes of outcomes wait for space in the log, so
// that it does not add another. It gives up its processor meanwhile.
func (r *ordinaryRun) awaitOutcomes(ctx context.Context) error {
	t := r.t
	for t.m.hasTooManyOutcomes() {
		// A handler needs one of a limited number of processor tokens, which stop frees and start
		// regains. start gets false, so that the call does not wait a second time for the credit
		// that limits new entries.
		t.stop()

		// The waiting outcomes pass this semaphore of the current primary one at a time; see
		// awaitLogSpace. Acquiring and releasing it thus queues behind them. t.wait also ends the
		// wait with the primary's epoch.
		semaphore := t.m.leading.Load().largeResult
		err := t.wait(ctx, func(ctx context.Context) error {
			select {
			case semaphore <- struct{}{}:
				<-semaphore
			case <-ctx.Done():
			}
			return ctx.Err()
		})
		if err == nil {
			err = t.start(ctx, false)
		}
		if err != nil {
			return waitError(err)
		}
	}
	return nil
}

// hasTooManyOutcomes reports whether the outcomes that wait for space in the log exceed the quota,
// which is the same as for the results of side effects.
func (m *Machine) hasTooManyOutcomes() bool {
	waiting := m.runs.outcomeBytes.Load()
	return waiting > 0 && waiting > int64(m.log.EffectQuota()) // the first test usually avoids a lock
}

// awaitLogSpace waits until the log has space for the outcome of a handler that has returned, if
// its writes and its reply are large. Such outcomes pass one at a time, or all would rely on the
// same free space. The run therefore keeps the semaphore, in r.logSpace, until it is ordered or
// discarded.
func (r *ordinaryRun) awaitLogSpace(rpc context.Context) error {
	t := r.t

	// r.message is the encoded entry, and addedBytes is its size without the request. A small
	// outcome is exempt from the limits.
	if r.addedBytes() <= maxSmallResult {
		return nil
	}

	// The run holds its writes and its reply twice: in the message, and for its own turn.
	size := int64(len(r.message) + r.addedBytes())
	bytesAhead := t.m.runs.outcomeBytes.Add(size) - size
	defer t.m.runs.outcomeBytes.Add(-size)

	// awaitOutcomes delays only the handlers that have not started. For example, a thousand may be
	// waiting for another service, and then return 1 MiB each. So discard an outcome if those ahead
	// of it already exceed the memory limit.
	//
	// That applies only to a call that overload may reject (Sheddable). It never applies to a timer
	// or a one-way call (ordersEveryFailure), because the next one would overtake it.
	mayRefuse := t.arrival.Sheddable && !t.ordersEveryFailure()
	if mayRefuse && bytesAhead > int64(t.m.Ledger.Memory.Limit()) {
		// Share gives memory as the reason, and SharePushback is the delay before a retry.
		return admission.Reject(admission.Share, admission.SharePushback,
			"the outcomes that wait for the backups have %d bytes; the writes of %s were discarded; retry later",
			bytesAhead, t.method.Name)
	}

	t.stop() // another handler can use the processor meanwhile
	semaphore := t.m.leading.Load().largeResult

	// t.wait also ends the wait with the primary's epoch. AwaitLogSpace gives up after a while, and
	// the outcome then proceeds anyway, so only the end of ctx is an error.
	return waitError(t.wait(rpc, func(ctx context.Context) error {
		select {
		case semaphore <- struct{}{}:
			r.logSpace = semaphore
			t.m.log.AwaitLogSpace(ctx)
		case <-ctx.Done():
		}
		return ctx.Err()
	}))
}

// waitError converts the error of a wait to one that RunOrdinary may return. A rejection by
// admission control passes through. Any other error means that the RPC or the primary's epoch has
// ended.
func waitError(err error) error {
	if _, isRejected := errors.AsType[*admission.Error](err); isRejected || err == nil {
		return err
	}
	return ErrInterrupted
}
