package replica_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// reader is a service whose Ping is read-only, and whose PingEmpty is a write.
type reader struct {
	foreignService
	read func(ctx context.Context, value string) (string, error)
}

func (r reader) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	if r.read == nil {
		return &testpb.PingResponse{Value: req.GetValue()}, nil
	}
	value, err := r.read(ctx, req.GetValue())
	return &testpb.PingResponse{Value: value}, err
}

func (reader) PingEmpty(context.Context, *testpb.PingEmptyRequest) (*testpb.PingEmptyResponse, error) {
	return new(testpb.PingEmptyResponse), nil
}

// startReader returns a group that serves r, and a client whose reads are multiplexed and batched.
func startReader(t *testing.T, r reader, opts ...understudytest.Option) (*muxEnv, *grpc.ClientConn) {
	t.Helper()
	s := new(muxEnv)
	s.c = newReflected(t, 3, func(to grpc.ServiceRegistrar) replica.Snapshotter {
		testpb.RegisterTestServiceServer(to, r)
		return r
	}, slices.Concat(s.options(), opts, []understudytest.Option{foreignOptions(replica.WithReadOnly(foreignPing))})...)
	conn := s.dial(t)
	time.Sleep(time.Second) // reads are ordered until the client has connected to the backups
	s.obtainGrant(t, conn)
	for range 100 { // the primary batches calls once it has seen that they are fast
		mustSend(t, conn, "warm")
	}
	s.wantAttempts(t, 100, 0)
	return s, conn
}

// wantAttempts checks how the Ping calls since the last check were carried.
func (s *muxEnv) wantAttempts(t *testing.T, multiplexed, rpcs int) {
	t.Helper()
	synctest.Wait()
	if n, m := len(s.calls.pings()), len(s.own.pings()); n != multiplexed || m != rpcs {
		t.Errorf("got %d multiplexed attempts and %d RPCs, want %d and %d", n, m, multiplexed, rpcs)
	}
}

func TestMultiplexedReadHasItsContext(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, conn := startReader(t, reader{read: func(ctx context.Context, value string) (string, error) {
			if value != "context" {
				return value, nil
			}
			deadline, _ := ctx.Deadline()
			return fmt.Sprintf("%v %v %v", ctx.Value(claimKey{}), metadata.ValueFromIncomingContext(ctx, "in"),
				time.Until(deadline).Round(time.Second)), grpc.SetTrailer(ctx, metadata.Pairs("out", "b"))
		}}, withClaims())
		ordered := s.c.Replica(0).Status().Ordered
		var trailer metadata.MD
		resp, err := send(metadata.AppendToOutgoingContext(t.Context(), "in", "a"), conn, "context",
			grpc.Trailer(&trailer))
		if got, want := fmt.Sprint(resp.GetValue(), trailer["out"]), "ada [a] 20s[b]"; err != nil || got != want {
			t.Errorf("read returned %q, %v; want %q", got, err, want)
		}
		s.wantAttempts(t, 1, 0)
		if n := s.c.Replica(0).Status().Ordered - ordered; n > 0 {
			t.Errorf("the read added %d log entries, want 0", n)
		}
	})
}

func TestBlockedMultiplexedReadDelaysNoOtherAndCanBeCanceled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ended := make(chan error, 1)
		s, conn := startReader(t, reader{read: func(ctx context.Context, value string) (string, error) {
			if value == "blocks" {
				<-ctx.Done()
				ended <- ctx.Err()
			}
			return value, nil
		}})
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var blocked, others sync.WaitGroup
		blocked.Go(func() {
			_, err := send(ctx, conn, "blocks")
			wantStatus(t, "blocked read", err, codes.Canceled)
		})
		began := time.Now()
		for range 20 {
			others.Go(func() { mustSend(t, conn, "fast") })
		}
		others.Wait()
		if time.Since(began) > 5*time.Millisecond {
			t.Errorf("the other reads took %v, want at most 5ms", time.Since(began))
		}
		cancel()
		blocked.Wait()
		if err := <-ended; !errors.Is(err, context.Canceled) {
			t.Errorf("the handler's context ended with %v, want Canceled", err)
		}
		s.wantAttempts(t, 21, 0)
	})
}

// At Stable a read must not return a write that the backups lack.
func TestMultiplexedReadWaitsForReplication(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, conn := startReader(t, reader{}, understudytest.Level(understudy.Stable))
		link := simnet.Link{From: "replica0", To: "replica1"}
		s.c.Network().Partition(link)
		var calls sync.WaitGroup
		calls.Go(func() {
			if _, err := testpb.NewTestServiceClient(conn).PingEmpty(t.Context(), nil); err != nil {
				t.Error(err)
			}
		})
		time.Sleep(10 * time.Millisecond)
		calls.Go(func() { mustSend(t, conn, "held") })
		time.Sleep(100 * time.Millisecond)
		if n := len(s.served.pings()); n != 101 {
			t.Errorf("the primary has run %d reads, want 101", n)
		}
		s.wantAttempts(t, 0, 0)
		s.c.Network().Heal(link)
		calls.Wait()
	})
}

// A backup that the client cannot reach could take over unnoticed.
func TestMultiplexedReadOfDetachedSessionIsOrdered(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, conn := startReader(t, reader{})
		link := simnet.Link{From: "client", To: "replica1"}
		s.c.Network().Heal(link) // resets the connection
		s.c.Network().Partition(link)
		time.Sleep(time.Second)
		ordered := s.c.Replica(0).Status().Ordered
		mustSend(t, conn, "detached")
		if n := s.c.Replica(0).Status().Ordered - ordered; n != 1 {
			t.Errorf("the read added %d log entries, want 1", n)
		}
	})
}

func TestLargeReadsUseRPCs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, conn := startReader(t, reader{read: func(_ context.Context, value string) (string, error) {
			if value == "large" {
				value = strings.Repeat("x", 2*wire.MaxInMessage)
			}
			return value, nil
		}})
		for _, tt := range []struct {
			value             string
			size              int
			multiplexed, rpcs int
		}{
			{"large", 2 * wire.MaxInMessage, 1, 0}, {"large", 2 * wire.MaxInMessage, 0, 1},
			{"small", 5, 0, 1}, {"small", 5, 1, 0},
		} {
			if resp, err := send(t.Context(), conn, tt.value); err != nil || len(resp.GetValue()) != tt.size {
				t.Errorf("%s: got %d bytes, %v; want %d", tt.value, len(resp.GetValue()), err, tt.size)
			}
			s.wantAttempts(t, tt.multiplexed, tt.rpcs)
		}
	})
}

// Together the requests exceed the size limit of a message on the session stream.
func TestMultiplexedReadsAreSplitIntoBatches(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, conn := startReader(t, reader{})
		ctx := metadata.AppendToOutgoingContext(t.Context(), "padding", strings.Repeat("x", 7<<10))
		var callers sync.WaitGroup
		for range 800 {
			callers.Go(func() {
				if _, err := send(ctx, conn, "x"); err != nil {
					t.Error(err)
				}
			})
		}
		callers.Wait()
		s.wantAttempts(t, 800, 0)
	})
}
