package executor

import (
	"context"
	"errors"

	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// A run is admitted for the size of its request, and the log is charged for its entry. In between,
// only the rules in this file limit the memory of a large outcome.

// awaitOutcomes delays the handler while the outcomes that wait for the log exceed their quota. It
// queues behind them, without a processor.
func (r *ordinaryRun) awaitOutcomes(ctx context.Context) error {
	t := r.t
	for t.m.hasTooManyOutcomes() {
		t.stop()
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

func (m *Machine) hasTooManyOutcomes() bool {
	waiting := m.runs.outcomeBytes.Load()
	return waiting > 0 && waiting > int64(m.log.EffectQuota()) // the quota needs the member's mutex
}

// awaitLogSpace waits until the log has space for the outcome of a handler that has returned, if
// its writes and its reply are large. Such outcomes pass one at a time, or all would rely on the
// same free space. The run therefore keeps the semaphore, in r.logSpace, until it is ordered or
// discarded.
func (r *ordinaryRun) awaitLogSpace(rpc context.Context) error {
	t := r.t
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
		return admission.Reject(admission.Share, admission.SharePushback,
			"the outcomes that wait for the backups have %d bytes; the writes of %s were discarded; retry later",
			bytesAhead, t.method.Name)
	}

	t.stop() // another handler can use the processor meanwhile
	semaphore := t.m.leading.Load().largeResult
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

// waitError converts the result of a run's wait to one of RunOrdinary.
func waitError(err error) error {
	if _, isRejected := errors.AsType[*admission.Error](err); isRejected || err == nil {
		return err
	}
	return ErrInterrupted
}
