package stock

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

var jobs = understudy.NewTable[text]("jobs")

const put, take = "/stock.Queue/Put", "/stock.Queue/Take"

var queueDesc = testservice.Describe("stock.Queue",
	testservice.Unary("Put", func(_ any, ctx context.Context, job text) (text, error) {
		jobs.Put(ctx, "next", job)
		return job, nil
	}),
	testservice.Unary("Take", func(_ any, ctx context.Context, _ text) (text, error) {
		job, found := jobs.Get(ctx, "next")
		if !found {
			return nil, understudy.RetryOnChange(status.Error(codes.NotFound, "no job"), time.Hour)
		}
		jobs.Delete(ctx, "next")
		return job, nil
	}))

// A policy treats the calls of the user ada in a way that a test can change.
type policy struct {
	interceptor, session atomic.Uint32 // the codes with which they reject her
	renamed              atomic.Bool
	runs                 atomic.Int32  // of the interceptor
	lock                 chan struct{} // if not nil, the interceptor holds it during her calls
}

func isAda(ctx context.Context) bool { return len(metadata.ValueFromIncomingContext(ctx, "user")) > 0 }

func (p *policy) intercept(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (any, error) {
	if !isAda(ctx) {
		return next(ctx, req)
	}
	if p.lock != nil {
		p.lock <- struct{}{}
		defer func() { <-p.lock }()
	}
	if err := grpc.SetHeader(ctx, metadata.Pairs("run", fmt.Sprint(p.runs.Add(1)))); err != nil {
		return nil, err
	}
	if err := status.Error(codes.Code(p.interceptor.Load()), "rejected"); err != nil {
		return nil, err
	}
	return next(ctx, req)
}

func (p *policy) authenticateSession(ctx context.Context) error {
	if !isAda(ctx) {
		return nil
	}
	return status.Error(codes.Code(p.session.Load()), "rejected")
}

func (p *policy) principal(ctx context.Context) string {
	if isAda(ctx) && !p.renamed.Load() {
		return "ada"
	}
	return ""
}

func newQueues(t *testing.T, p *policy) *understudytest.Cluster {
	register := func(s grpc.ServiceRegistrar) replica.Snapshotter {
		s.RegisterService(&queueDesc, struct{}{})
		return nil
	}
	return understudytest.New(t, 3, register, understudytest.Tables(jobs),
		understudytest.ServerOptions(grpc.ChainUnaryInterceptor(p.intercept)),
		understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(p.principal),
			replica.WithSessionAuth(p.authenticateSession)))
}

// callAsAda starts a call with a deadline of a minute.
func callAsAda(conn *grpc.ClientConn, method string, opts ...grpc.CallOption) <-chan string {
	return async(func() string {
		ctx, cancel := context.WithTimeout(withMetadata("user", "ada"), time.Minute)
		defer cancel()
		return invoke(ctx, conn, method, wrapperspb.String("ada's job"), opts...)
	})
}

func TestWaitingCallDoesNotCommitAfterARevocation(t *testing.T) {
	for name, tt := range map[string]struct {
		revoke func(*policy)
		want   string
	}{
		"interceptor":  {func(p *policy) { p.interceptor.Store(uint32(codes.Unauthenticated)) }, "Unauthenticated"},
		"session auth": {func(p *policy) { p.session.Store(uint32(codes.Unauthenticated)) }, "Unauthenticated"},
		"principal":    {func(p *policy) { p.renamed.Store(true) }, "PermissionDenied"},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				for entry := range 2 {
					p := new(policy)
					conn := newQueues(t, p).DialStock("client", []int{entry})
					waiting := callAsAda(conn, take)
					time.Sleep(200 * time.Millisecond)
					tt.revoke(p)
					expect(t, invoke(t.Context(), conn, put, wrapperspb.String("job")), "job")
					if got := <-waiting; got != tt.want {
						t.Fatalf("the call at replica %d returned %q, want %q", entry, got, tt.want)
					}
					expect(t, invoke(t.Context(), conn, take, new(wrapperspb.StringValue)), "job")
				}
			})
		})
	}
}

func TestOnlyTheFirstRunOfTheInterceptorsSetsMetadata(t *testing.T) {
	run(t, func(t *testing.T) {
		p := new(policy)
		conn := newQueues(t, p).DialStock("client", []int{1})
		var header metadata.MD
		waiting := callAsAda(conn, take, grpc.Header(&header))
		time.Sleep(200 * time.Millisecond)
		expect(t, invoke(t.Context(), conn, put, wrapperspb.String("job")), "job")
		expect(t, <-waiting, "job")
		expect(t, fmt.Sprint(header["run"], p.runs.Load() > 1), "[1] true")
	})
}

// The primary dies while the store is unreachable, so the call is retried only after a while.
func TestCallIsAuthenticatedAgainAfterAnOutage(t *testing.T) {
	for code, wantCommit := range map[codes.Code]bool{
		codes.OK: true, codes.ResourceExhausted: true, codes.Unauthenticated: false,
	} {
		t.Run(code.String(), func(t *testing.T) {
			run(t, func(t *testing.T) {
				p := new(policy)
				c := newQueues(t, p)
				conn := c.DialStock("client", []int{1})
				expect(t, invoke(t.Context(), conn, put, wrapperspb.String("job")), "job")
				c.Link(1).Partition()
				c.Link(2).Partition()
				c.Kill(0)
				pending := callAsAda(conn, put)
				time.Sleep(100 * time.Millisecond)
				p.interceptor.Store(uint32(code))
				time.Sleep(2 * time.Second)
				c.Link(1).Heal()
				c.Link(2).Heal()
				time.Sleep(10 * time.Second)
				p.interceptor.Store(uint32(codes.OK))
				result := <-pending
				stored := invoke(t.Context(), conn, take, new(wrapperspb.StringValue))
				if (result == "ada's job") != wantCommit || (stored == "ada's job") != wantCommit {
					t.Errorf("the call returned %q and left %q; want a commit: %t", result, stored, wantCommit)
				}
			})
		})
	}
}

// The second run of the interceptor waits for the first, which waits for the call.
func TestInterceptorThatHoldsALockDoesNotDeadlock(t *testing.T) {
	run(t, func(t *testing.T) {
		conn := newQueues(t, &policy{lock: make(chan struct{}, 1)}).DialStock("client", []int{1})
		waiting := callAsAda(conn, take)
		time.Sleep(200 * time.Millisecond)
		expect(t, invoke(t.Context(), conn, put, wrapperspb.String("job")), "job")
		expect(t, <-waiting, "DeadlineExceeded")
		expect(t, <-callAsAda(conn, take), "job")
	})
}
