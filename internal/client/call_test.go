package client

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// attemptFunc adapts a function to Attempt.
type attemptFunc func(replica string, h wire.Header) AttemptResult

func (a attemptFunc) Invoke(_ context.Context, replica string, h wire.Header) AttemptResult {
	return a(replica, h)
}

// orderedResult returns a successful reply with orderNum 2, the first of the given epoch.
func orderedResult(epoch orderstate.Epoch) AttemptResult {
	h := &wire.Header{SourceEpoch: epoch, OrderNum: 2, LeaseRemainingUs: uint32(time.Second / time.Microsecond)}
	h.Announce(orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: epoch, EpochFirst: 2, First: 2, Count: 1}})
	return AttemptResult{Header: h, Sent: true}
}

// The retry keeps its seqNum and goes to the primary announced on the session's stream.
func TestCallIsRetriedAtNewPrimary(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, l := newOpenClient(t)
		var to []string
		r := &Request{Method: "/a/b"}
		err := cl.Call(t.Context(), r, attemptFunc(func(replica string, h wire.Header) AttemptResult {
			to = append(to, replica)
			if h.SeqNum != 1 || h.Session != 1 || h.Token != 1 {
				t.Errorf("request header = %+v, want seqNum, session and token 1", h)
			}
			if replica == "b" {
				return orderedResult(20)
			}
			time.AfterFunc(time.Second, func() {
				err := l.Receive(&pb.AttachResponse{
					NewEpoch:   &pb.NewEpoch{Epoch: 20, Primary: "b", Incarnation: 2},
					EpochStart: &pb.EpochStart{Epoch: 20, FirstOrderNum: 2, Stable: 1},
				})
				if err != nil {
					t.Error(err)
				}
			})
			return AttemptResult{Err: errors.New("connection lost"), Failure: FailureUnavailable, Sent: true}
		}))
		if err != nil || len(to) < 2 || to[0] != "a" || to[len(to)-1] != "b" {
			t.Errorf("Call = %v after attempts at %v, want success after a, then b", err, to)
		}
		failovers := cl.Counts.Failovers.Load()
		retries := int(cl.Counts.Retries.Load())
		if cl.Primary() != "b" || failovers != 1 || retries != len(to)-1 {
			t.Errorf("got primary %s, %d failovers, %d retries; want b, 1, and every retry counted",
				cl.Primary(), failovers, retries)
		}
	})
}

// Once an attempt may have been executed, no error may claim that the call was not.
func TestErrorKindAfterPossibleExecution(t *testing.T) {
	t.Parallel()
	broken := errors.New("broken")
	refusal := func(r pb.RejectReason) AttemptResult {
		return AttemptResult{Header: &wire.Header{SourceEpoch: 10, RejectReason: r}, Err: broken, Sent: true}
	}
	denied := AttemptResult{Header: &wire.Header{SourceEpoch: 10}, Err: errors.New("denied"), Sent: true}
	for name, tt := range map[string]struct {
		end  AttemptResult
		kind Kind
	}{
		"error without header":       {AttemptResult{Err: broken, Sent: true}, External},
		"denied by an interceptor":   {denied, External},
		"response without header":    {AttemptResult{Sent: true}, ProtocolViolation},
		"reply discarded":            {refusal(pb.RejectReason_REJECT_REASON_ANSWERED), ProtocolViolation},
		"session expired":            {refusal(pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION), Unknown},
		"unavailable until deadline": {AttemptResult{Err: broken, Failure: FailureUnavailable, Sent: true}, Canceled},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				cl, _ := newOpenClient(t)
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				made := 0
				err := cl.Call(ctx, &Request{Method: "/a/b"}, attemptFunc(func(string, wire.Header) AttemptResult {
					made++
					if made == 1 { // the first attempt has an unknown outcome
						return AttemptResult{Err: broken, Failure: FailureUnavailable, Sent: true}
					}
					return tt.end
				}))
				var cause *Error
				if !errors.As(err, &cause) || cause.Kind != tt.kind || cause.Kind == Canceled && !cause.Sent {
					t.Errorf("Call = %+v, want kind %d", err, tt.kind)
				}
			})
		})
	}
}

// A delayed attempt can reach the primary after it has refused the retry, as for a full log.
func TestRefusalAfterUnansweredAttemptIsRetried(t *testing.T) {
	t.Parallel()
	broken := errors.New("broken")
	refusal := AttemptResult{
		Header: &wire.Header{SourceEpoch: 10}, Err: errors.New("log full"), Failure: FailureExhausted, Sent: true,
	}
	resent := refusal
	resent.Resent = true
	notPrimary := &wire.Header{SourceEpoch: 10, RejectReason: pb.RejectReason_REJECT_REASON_NOT_PRIMARY}

	for name, tt := range map[string]struct {
		first     AttemptResult
		wantRetry bool
	}{
		"unanswered":     {AttemptResult{Err: broken, Failure: FailureUnavailable, Sent: true}, true},
		"resent by gRPC": {resent, true},
		"never sent":     {AttemptResult{Err: broken, Failure: FailureUnavailable}, false},
		"answered":       {AttemptResult{Header: notPrimary, Err: broken, Sent: true}, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cl, _ := newOpenClient(t)
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()

				next := tt.first
				r := &Request{Method: "/a/b"}
				err := cl.Call(ctx, r, attemptFunc(func(string, wire.Header) AttemptResult {
					result := next
					next = refusal
					return result
				}))

				e, ok := errors.AsType[*Error](err)
				if timedOut := ok && e.Kind == Canceled && e.Sent; timedOut != tt.wantRetry {
					t.Errorf("Call = %v, want retries until the deadline: %v", err, tt.wantRetry)
				}
			})
		})
	}
}

// The attempt of the calling group's former primary can arrive after the rejection. If the call
// reported NoEffect, its handler could run again, and the callee would execute the write twice.
func TestRejectionOfInheritedCallPromisesNothing(t *testing.T) {
	t.Parallel()
	for name, failure := range map[string]Failure{
		"exhausted":   FailureExhausted,
		"unavailable": FailureUnavailable,
		"denied":      FailureOther,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cl, _ := newOpenClient(t)
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()

				rejection := AttemptResult{
					Header: &wire.Header{SourceEpoch: 10}, Err: errors.New(name), Failure: failure, Sent: true,
				}
				r := &Request{Method: "/a/b", MaybeExecuted: true}
				err := cl.Call(ctx, r, attemptFunc(func(string, wire.Header) AttemptResult { return rejection }))

				if r.NoEffect {
					t.Error("the call reports that it had no effect")
				}
				if e, ok := errors.AsType[*Error](err); !ok || !e.Sent {
					t.Errorf("Call = %v, want an unknown outcome", err)
				}
			})
		})
	}
}

// A gRPC retry policy has repeated an RPC that may have been executed, and a proxy rejects it.
func TestHeaderlessRejectionOfResentWriteHasUnknownOutcome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		err := cl.Call(t.Context(), &Request{Method: "/a/b"}, attemptFunc(func(string, wire.Header) AttemptResult {
			return AttemptResult{Err: errors.New("denied"), Sent: true, Resent: true}
		}))
		if e, ok := errors.AsType[*Error](err); !ok || !e.Sent {
			t.Errorf("Call = %v, want an unknown outcome", err)
		}
	})
}

func TestOneWayCallIsRetriedForADay(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		c := &call{Request: &Request{OneWay: new(OneWay)}, session: cl.session}
		reject := func() verdict {
			cl.mu.Lock()
			defer cl.mu.Unlock()
			c.reply = reply{header: &wire.Header{SourceEpoch: cl.session.order.Epoch()}, err: errors.New("quota")}
			return c.classify(&AttemptResult{Failure: FailureExhausted, Sent: true})
		}

		for hour := range 24 {
			if v := reject(); v != verdictRetry {
				t.Fatalf("after %d hours the verdict is %d, want a retry", hour, v)
			}
			time.Sleep(time.Hour)
		}
		if v := reject(); v != verdictRejected {
			t.Errorf("after a day the verdict is %d, want a rejection", v)
		}
	})
}

// A one-way call cannot retry until a deadline, so the client gives up while it may still run.
func TestOneWayRefusalAfterUnansweredAttemptHasUnknownOutcome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		c := &call{Request: &Request{OneWay: new(OneWay)}, ctx: t.Context(), session: cl.session, seqNum: 1}
		c.attempt.epoch = 10
		c.recordUnanswered()

		refuse := func() verdict {
			cl.mu.Lock()
			defer cl.mu.Unlock()
			c.reply = reply{header: &wire.Header{SourceEpoch: 10}, err: errors.New("quota")}
			return c.classify(&AttemptResult{Failure: FailureExhausted, Sent: true})
		}
		if v := refuse(); v != verdictRetry {
			t.Fatalf("the first verdict is %d, want a retry", v)
		}

		time.Sleep(24 * time.Hour)
		if v := refuse(); v != verdictUnknown {
			t.Errorf("after a day the verdict is %d with the error %v, want an unknown outcome", v, c.reply.err)
		}
	})
}

// A server interceptor can replace the error of RetryOnChange with a response.
func TestSuccessfulReplyDoesNotWaitForChange(t *testing.T) {
	t.Parallel()
	for _, replyErr := range []error{nil, errors.New("the queue is empty")} {
		synctest.Test(t, func(t *testing.T) {
			cl, _ := newOpenClient(t)
			r := &Request{Method: "/a/b", MayWait: true}
			err := cl.Call(t.Context(), r, attemptFunc(func(string, wire.Header) AttemptResult {
				h := &wire.Header{SourceEpoch: 10, OrderNum: 1, LeaseRemainingUs: 1e6, WaitMs: 1000}
				if replyErr != nil {
					h.Code = 5 // NotFound
				}
				return AttemptResult{Header: h, Err: replyErr, Sent: true}
			}))
			if waits := r.Sleeper != nil; waits != (replyErr != nil) {
				t.Errorf("reply with error %v: Call = %v, waits = %v", replyErr, err, waits)
			}
		})
	}
}
