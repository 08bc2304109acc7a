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

// attempts is an Attempt that a test answers.
type attemptFunc func(replica string, h wire.Header) AttemptResult

func (a attemptFunc) Invoke(_ context.Context, replica string, h wire.Header) AttemptResult {
	return a(replica, h)
}

// ordered is a primary's signed answer: the call is the first of its epoch, and 2 is its orderNum.
func orderedResult(epoch orderstate.Epoch) AttemptResult {
	h := &wire.Header{SourceEpoch: epoch, OrderNum: 2, LeaseRemainingUs: uint32(time.Second / time.Microsecond)}
	h.Announce(orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: epoch, EpochFirst: 2, First: 2, Count: 1}})
	return AttemptResult{Header: h, Sent: true}
}

// TestCallOutlivesItsPrimary: it is issued again, under its seqNum, to the one that another
// replica's stream names.
func TestCallIsRetriedAtNewPrimary(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, l := newOpenClient(t)
		var to []string
		err := cl.Call(t.Context(), &Request{Method: "/a/b"}, attemptFunc(func(replica string, h wire.Header) AttemptResult {
			to = append(to, replica)
			if h.SeqNum != 1 || h.Session != 1 || h.Token != 1 {
				t.Errorf("issued with %+v", h)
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
			return AttemptResult{Err: errors.New("it is gone"), Failure: FailureUnavailable, Sent: true}
		}))
		if err != nil || len(to) < 2 || to[0] != "a" || to[len(to)-1] != "b" {
			t.Errorf("%v, issued to %v", err, to)
		}
		failovers, retries := cl.Counts.Failovers.Load(), int(cl.Counts.Retries.Load())
		if cl.Primary() != "b" || failovers != 1 || retries != len(to)-1 {
			t.Errorf("primary %s after %d failovers and %d retries", cl.Primary(), failovers, retries)
		}
	})
}

// TestErrorsSayWhetherACallWasExecuted: by their kind, whatever ends the call.
func TestErrorKindAfterPossibleExecution(t *testing.T) {
	t.Parallel()
	broken := errors.New("broken")
	refusal := func(r pb.RejectReason) AttemptResult {
		return AttemptResult{Header: &wire.Header{SourceEpoch: 10, RejectReason: r}, Err: broken, Sent: true}
	}
	for name, tt := range map[string]struct {
		end  AttemptResult
		kind Kind
	}{
		"nobody has signed an error":       {AttemptResult{Err: broken, Sent: true}, External},
		"nobody has signed a response":     {AttemptResult{Sent: true}, ProtocolViolation},
		"it was answered before":           {refusal(pb.RejectReason_REJECT_REASON_ANSWERED), ProtocolViolation},
		"its session is unknown meanwhile": {refusal(pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION), Unknown},
		"every attempt may arrive":         {AttemptResult{Err: broken, Failure: FailureUnavailable, Sent: true}, Canceled},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				cl, _ := newOpenClient(t)
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				made := 0
				err := cl.Call(ctx, &Request{Method: "/a/b"}, attemptFunc(func(string, wire.Header) AttemptResult {
					if made++; made == 1 { // it may have been executed
						return AttemptResult{Err: broken, Failure: FailureUnavailable, Sent: true}
					}
					return tt.end
				}))
				var cause *Error
				if !errors.As(err, &cause) || cause.Kind != tt.kind || cause.Kind == Canceled && !cause.Sent {
					t.Errorf("%+v; want the kind %d", err, tt.kind)
				}
			})
		})
	}
}
