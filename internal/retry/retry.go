// Package retry distinguishes a call that is not done, and should be tried again, from one that is
// done, with an error. The outbox resends only the former, and an idempotency key stores only the
// reply of the latter.
//
// A failure is temporary if the call had no effect and its status code allows a later attempt to
// succeed. A status code alone proves nothing about effects, because any handler or proxy can
// return any code. The caller therefore names the evidence that it has.
//
// The outbox retries every rejection by a server interceptor, a proxy or gRPC, except
// InvalidArgument and OutOfRange. A client's own queue of one-way calls retries only Unavailable,
// DeadlineExceeded and Canceled, and ResourceExhausted from the library or from an interceptor
// after it. Both give up after 24 hours, which each new primary counts again for the outbox.
// Neither gives up on a failure that it cannot tell from an outage or from overload, such as
// Unavailable from a proxy, because it would lose good calls.
package retry

import (
	"time"

	"google.golang.org/grpc/codes"
)

// Evidence is what is known about the effects of a failed attempt.
type Evidence uint8

const (
	// Executed means that the attempt may have had an effect that a new call would repeat.
	Executed Evidence = iota
	// RolledBack means that the handler ran, its writes were discarded, and it did nothing else
	// that a second run would repeat.
	RolledBack
	// Rejected means that the error came from an interceptor, a proxy or gRPC. Another attempt with
	// the same seqNum is harmless, because the group deduplicates it.
	Rejected
)

// IsTemporary reports whether a call that failed with code should be tried again.
//
// A rejection usually reflects the configuration of the receiver, which its operators can repair,
// so only an invalid request is final. A handler's error is its decision about the request, unless
// the code says that the handler could not make one.
func IsTemporary(code codes.Code, e Evidence) bool {
	switch code {
	case codes.OK, codes.InvalidArgument, codes.OutOfRange:
		return false
	case codes.Unavailable, codes.ResourceExhausted, codes.Aborted, codes.DeadlineExceeded, codes.Canceled,
		codes.Unimplemented, codes.Unauthenticated:
		return e != Executed
	}
	return e == Rejected
}

// PromisesNothing reports whether code tells a caller neither that its call was refused, nor that a
// retry may help. A plain Go error and a panic have such codes.
func PromisesNothing(code codes.Code) bool { return code == codes.Unknown || code == codes.Internal }

// The schedule on which the outbox resends a call.
const (
	minDelay = 50 * time.Millisecond
	maxDelay = 10 * time.Second
	// Timeout limits the sum of a call's delays.
	Timeout = 24 * time.Hour
)

// Backoff is the sum of the delays that a call has had. It reads no clock, so neither a clock that
// jumps nor an outage without any reply uses up the Timeout. The zero value has had none.
type Backoff time.Duration

// Next returns the delay before the next attempt, or false once the Timeout has passed.
func (b Backoff) Next() (delay time.Duration, ok bool) {
	return min(max(time.Duration(b)/2, minDelay), maxDelay), time.Duration(b) < Timeout
}
