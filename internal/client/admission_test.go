package client

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestCallWaitsUnsentWhileSessionIsFull(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		r := &Request{Method: "/a/b"}
		first, err := cl.begin(t.Context(), r, false, new(prepared))
		if err != nil {
			t.Fatal(err)
		}
		cl.mu.Lock()
		for cl.session.frames.fits(0) {
			cl.session.frames.end(cl.session.frames.add(new(pb.Frame), newUnaryCall(nil)), endRejected, 0, 0)
		}
		cl.mu.Unlock()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = cl.begin(ctx, r, false, new(prepared))
		if cause := new(Error); !errors.As(err, &cause) || cause.Kind != Canceled || cause.Sent ||
			!strings.HasPrefix(err.Error(), "too much is outstanding") {
			t.Errorf("begin = %v, want an unsent call canceled by backpressure", err)
		}
		time.AfterFunc(time.Second, func() { first.end(endAbandoned) })
		start := time.Now()
		c, err := cl.begin(t.Context(), r, false, new(prepared))
		if err != nil || c.outstanding != 1 || time.Since(start) != time.Second {
			t.Errorf("begin = %+v, %v after %v; want 1 outstanding after 1s", c, err, time.Since(start))
		}
	})
}

// A small call does not overtake a larger one. The first queued call asks the primary which
// requests all replicas hold, so that the client can leave them.
func TestCallsAreAdmittedInFIFOOrder(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, l := newOpenClient(t)
		cl.mu.Lock()
		held := []*retained{
			cl.session.frames.add(&pb.Frame{Message: make([]byte, maxRetained/2)}, newUnaryCall(nil)),
			cl.session.frames.add(&pb.Frame{Message: make([]byte, maxRetained/4)}, newUnaryCall(nil)),
		}
		cl.mu.Unlock()
		var order []int
		var canceledErr error
		for i, size := range []int{maxRetained / 3, maxRetained / 3, 100, 0} {
			ctx, cancel := context.WithCancel(t.Context())
			if i == 1 { // a canceled call must not block the queue
				time.AfterFunc(time.Second, cancel)
			}
			go func() {
				defer cancel()
				_, err := cl.begin(ctx, &Request{Method: "/a/b", Message: make([]byte, size)}, false, new(prepared))
				cl.mu.Lock()
				if err == nil {
					order = append(order, i)
				} else {
					canceledErr = err
				}
				cl.mu.Unlock()
			}()
			synctest.Wait()
		}
		wantRequest := func(after time.Duration) {
			t.Helper()
			time.Sleep(after)
			synctest.Wait()
			cl.mu.Lock()
			defer cl.mu.Unlock()
			if !l.sender.orderRequest.GetStable() || l.sender.orderRequest.Epoch != 10 {
				t.Errorf("order request = %v, want one for the stable point of epoch 10", l.sender.orderRequest)
			}
			l.sender.orderRequest = nil
		}
		wantAdmitted := func(want ...int) {
			t.Helper()
			synctest.Wait()
			cl.mu.Lock()
			defer cl.mu.Unlock()
			if !slices.Equal(order, want) {
				t.Errorf("admitted calls = %v, want %v", order, want)
			}
		}
		wantRequest(0)
		wantRequest(orderRequestInterval)
		wantAdmitted() // no call is admitted: the last two would fit, but must not overtake the others
		end := func(r *retained) {
			cl.mu.Lock()
			defer cl.mu.Unlock()
			cl.session.frames.end(r, endRejected, 0, 0)
			cl.session.wakeNext()
		}
		end(held[1])
		wantAdmitted(0)
		wantRequest(0) // the second call now heads the queue, so it polls the primary
		time.Sleep(time.Second)
		wantAdmitted(0, 2, 3)
		if cause := new(Error); !errors.As(canceledErr, &cause) || cause.Kind != Canceled {
			t.Errorf("second call = %v, want kind Canceled", canceledErr)
		}
	})
}

// A stream above the limit is rejected, while unary calls continue. A stream that is suspected of
// crashing primaries (poison) may send while other calls wait for it.
func TestStreamLimitDoesNotBlockOtherCalls(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cl, _ := newOpenClient(t)
		var st *Stream
		for range wire.MaxStreams {
			var err error
			if st, err = cl.Stream(t.Context(), &Request{Method: "/a/b"}); err != nil {
				t.Fatal(err)
			}
		}
		_, err := cl.Stream(t.Context(), &Request{Method: "/a/b"})
		if cause := new(Error); !errors.As(err, &cause) || cause.Kind != TooManyStreams {
			t.Errorf("Stream above the limit = %v, want kind TooManyStreams", err)
		}
		begin := func(ctx context.Context) error {
			_, err := cl.begin(ctx, &Request{Method: "/a/b"}, false, new(prepared))
			return err
		}
		if err := begin(t.Context()); err != nil {
			t.Errorf("unary call at the stream limit: %v", err)
		}

		cl.mu.Lock()
		cl.session.poison = append(cl.session.poison, st.call)
		cl.mu.Unlock()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		go func() { _ = begin(ctx) }()
		synctest.Wait()
		if err := st.Send(ctx, []byte("x")); err != nil {
			t.Errorf("Send on the poison stream: %v", err)
		}
	})
}
