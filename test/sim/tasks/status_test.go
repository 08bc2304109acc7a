package tasks

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/replica"
)

func TestStatusHasTheLastErrorWhileATaskFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var isRepaired atomic.Bool
		run := func(_ context.Context, _ string, request *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
			if isRepaired.Load() {
				return request, nil
			}
			return nil, status.Error(codes.Unavailable, "post https://bank.example/pay?token=secret failed")
		}
		g := start(t, declare(payout.Handle(run, nil)))
		wantError := func(want string) {
			t.Helper()
			got := g.Replica(g.Primary()).Status().Tasks[0]
			if got.LastError != want || got.LastErrorKey != "ada/0" || time.Since(got.LastErrorAt) > time.Second {
				t.Errorf("got %+v, want the recent error %q of ada/0", got, want)
			}
		}

		g.startPayouts("ada", 1)
		time.Sleep(500 * time.Millisecond)
		wantError("post https://bank.example/... failed")

		// The text is not replicated.
		g.must(g.Replica(g.Primary()).Handover(t.Context(), ""))
		time.Sleep(100 * time.Millisecond)
		wantError("Unavailable")

		isRepaired.Store(true)
		time.Sleep(time.Minute)
		wantTaskStatus(t, g.Cluster, replica.TaskStatus{Name: "payout"})
	})
}
