package replica_test

import (
	"context"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// wantIdle fails the test unless the replicas hold no memory for calls, apart from the few replies
// that a client reports only with its next call.
func (env *unaryEnv) wantIdle() {
	env.t.Helper()
	for i := range 3 {
		m := env.c.Replica(i).Status().Memory
		if m.Waiting+m.Log+m.Parked+m.Queues+m.Streams > 0 || m.Replies > 8<<10 {
			env.t.Errorf("replica %d is not idle: %+v", i, m)
		}
	}
}

// refuse rejects the calls whose TypeUrl is "refused".
var refuse = grpc.ChainUnaryInterceptor(
	func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		if req.(*unaryRequest).TypeUrl == "refused" {
			return nil, status.Error(codes.PermissionDenied, "refused")
		}
		return next(ctx, req)
	})

// The failed writes exceed both the client's retry buffer and the session's quota at the backups.
// An older call stays in flight, so that the session's low-water mark cannot advance.
func TestFailedWritesFreeTheirMemory(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	padding := strings.Repeat("x", 512<<10)
	for _, tt := range []struct {
		way     unaryWay
		failure string
	}{{unaryWays[0], "expired"}, {unaryWays[0], "refused"}, {unaryWays[2], "expired"}, {unaryWays[4], "expired"}} {
		t.Run(tt.way.name+", "+tt.failure, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				env := newUnaryEnv(t, sleepHook, []grpc.ServerOption{refuse})
				conn := env.dial(tt.way)
				env.warmUp(conn, unaryWrite)
				var slow sync.WaitGroup
				slow.Go(func() { _, _ = callUnary(t.Context(), conn, unaryWrite, &unaryRequest{TypeUrl: "8s"}) })
				time.Sleep(10 * time.Millisecond)
				for range 70 {
					ctx, cancel := context.WithTimeout(t.Context(), 30*time.Millisecond)
					request := &unaryRequest{TypeUrl: tt.failure, DefaultValue: padding}
					_, err := callUnary(ctx, conn, unaryWrite, request)
					cancel()
					if err == nil {
						t.Fatal("a write has succeeded")
					}
				}
				ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
				defer cancel()
				_, err := callUnary(ctx, conn, unaryWrite, &unaryRequest{Name: "other", DefaultValue: padding})
				if err != nil {
					t.Errorf("a write of another key: %v", err)
				}
				slow.Wait()
				time.Sleep(2 * time.Second)
				env.wantIdle()
			})
		})
	}
}

func TestIdleSessionHoldsNoReplies(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		env := newUnaryEnv(t, sleepHook, []grpc.ServerOption{refuse})
		conn := env.dial(unaryWays[0])
		var calls sync.WaitGroup
		for range 100 {
			calls.Go(func() { _, _ = callUnary(t.Context(), conn, unaryWrite, new(unaryRequest)) })
		}
		calls.Wait()
		time.Sleep(2 * time.Second)
		env.wantIdle()

		// The refused call has the low-water mark that covers the large reply, but is not ordered.
		_, _ = callUnary(t.Context(), conn, unaryWrite, &unaryRequest{Number: 100 << 10})
		_, _ = callUnary(t.Context(), conn, unaryWrite, &unaryRequest{TypeUrl: "refused"})
		time.Sleep(2 * time.Second)
		env.wantIdle()

		env.c.Start(env.c.AddReplica()) // needs a checkpoint without the discarded replies
		env.c.AwaitInSync(4)
	})
}
