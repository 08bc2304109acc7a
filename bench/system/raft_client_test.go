package system

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/bench/counter"
)

// fakeServer is a counter client whose Add returns the function's error.
type fakeServer func(context.Context) error

func (s fakeServer) Add(ctx context.Context, _ *counter.AddRequest, _ ...grpc.CallOption) (*counter.AddReply, error) {
	return &counter.AddReply{}, s(ctx)
}

// The client finds the new leader, avoids a server that timed out, and stops at the call's
// deadline.
func TestRetryingClientFindsLeader(t *testing.T) {
	t.Parallel()
	attempts := make([]int, 3)
	answer := func(i int, then fakeServer) counter.CounterClient {
		return fakeServer(func(ctx context.Context) error {
			attempts[i]++
			return then(ctx)
		})
	}
	stopped := func(ctx context.Context) error {
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	}
	follower := func(context.Context) error { return errNotLeader }
	elections := 3
	elected := func(context.Context) error {
		elections--
		if elections >= 0 {
			return errNotLeader
		}
		return nil
	}
	r := &retryingClient{servers: []counter.CounterClient{answer(0, stopped), answer(1, follower), answer(2, elected)},
		attempt: 100 * time.Millisecond}
	for range 2 {
		if _, err := r.Add(t.Context(), nil); err != nil {
			t.Fatal(err)
		}
	}
	if want := []int{1, 4, 5}; attempts[0] != want[0] || attempts[1] != want[1] || attempts[2] != want[2] {
		t.Errorf("attempts per server = %v, want %v", attempts, want)
	}
	elections = 1 << 30
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	if _, err := r.Add(ctx, nil); err == nil {
		t.Error("Add succeeded without a leader")
	}
	r.servers[2] = fakeServer(func(context.Context) error { return status.Error(codes.InvalidArgument, "no") })
	if _, err := r.Add(t.Context(), nil); status.Code(err) != codes.InvalidArgument {
		t.Errorf("application error: got %v, want InvalidArgument", err)
	}
}
