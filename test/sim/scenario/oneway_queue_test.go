package scenario

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	journals "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// oneWayRig sends numbered one-way calls to a group of three.
type oneWayRig struct {
	*understudytest.Cluster
	t        *testing.T
	conn     *grpc.ClientConn
	accepted []string
}

func newOneWayRig(t *testing.T, opts ...understudytest.Option) *oneWayRig {
	c := newReflected(t, 3, registerLedger, append(opts, understudytest.Logger(verbose))...)
	return &oneWayRig{Cluster: c, t: t, conn: c.Dial("client")}
}

// send makes n calls. Each must be accepted without waiting for the group.
func (r *oneWayRig) send(n int) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.t.Context(), time.Millisecond)
	defer cancel()
	for range n {
		name := strconv.Itoa(len(r.accepted))
		if err := addOneWay(ctx, r.conn, name); err != nil {
			r.t.Fatalf("call %s: %v", name, err)
		}
		r.accepted = append(r.accepted, name)
	}
}

func (r *oneWayRig) flush(timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(r.t.Context(), timeout)
	defer cancel()
	return transport.Flush(ctx, r.conn)
}

// check flushes, and verifies that the accepted calls were executed once and in order.
func (r *oneWayRig) check() {
	r.t.Helper()
	if err := r.flush(time.Minute); err != nil {
		r.t.Fatal(err)
	}
	var executed []string
	for _, e := range r.State(r.Primary()).(*ledger).all() {
		executed = append(executed, e.Name)
	}
	if !slices.Equal(executed, r.accepted) {
		r.t.Fatalf("executed %d calls, want %d in order: %v", len(executed), len(r.accepted), executed)
	}
}

// expireSession isolates the client until its session has expired. Of the calls in flight, five
// have been executed and five have not.
func (r *oneWayRig) expireSession() (heal func()) {
	each := func(f func(host string)) {
		for i := range 3 {
			f(fmt.Sprint("replica", i))
		}
	}
	n := r.Network()
	each(func(host string) { n.Partition(simnet.Link{From: host, To: "client"}) })
	r.send(5)
	time.Sleep(10 * time.Millisecond)
	each(func(host string) { n.Partition(simnet.Link{From: "client", To: host}) })
	r.send(5)
	each(func(host string) { n.Reset("client", host) })
	time.Sleep(33 * time.Second)
	if n := r.Replica(0).Status().Sessions; n != 0 {
		r.t.Fatalf("%d sessions are still open", n)
	}
	r.send(5)
	return func() {
		each(func(host string) {
			n.Heal(simnet.Link{From: host, To: "client"})
			n.Heal(simnet.Link{From: "client", To: host})
		})
	}
}

// beforeHandler adds a server interceptor that can delay or reject a call.
func beforeHandler(f func(name string) error) understudytest.Option {
	return understudytest.ServerOptions(grpc.ChainUnaryInterceptor(
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			if err := f(req.(*wrapperspb.StringValue).GetValue()); err != nil {
				return nil, err
			}
			return handler(ctx, req)
		}))
}

func TestOneWayCallsExecuteOnceInOrder(t *testing.T) {
	type options = []understudytest.Option
	stable := understudytest.Level(understudy.Stable)
	var attempts atomic.Int64
	for name, tc := range map[string]struct {
		opts options
		run  func(r *oneWayRig)
	}{
		"burst": {run: func(r *oneWayRig) { r.send(1000) }},
		"slow server": {
			options{beforeHandler(func(string) error { time.Sleep(time.Second); return nil })},
			func(r *oneWayRig) { r.send(35) },
		},
		"rate limit": {
			options{beforeHandler(func(string) error {
				if attempts.Add(1)%7 == 0 {
					return status.Error(codes.ResourceExhausted, "rate limit")
				}
				return nil
			})},
			func(r *oneWayRig) { r.send(50) },
		},
		"few streams": {
			options{understudytest.ServerOptions(grpc.MaxConcurrentStreams(3))},
			func(r *oneWayRig) { r.send(30) },
		},
		"multiplexed": {
			options{understudytest.Load(fakeload.Busy)},
			func(r *oneWayRig) { r.send(100); r.check(); r.send(50); r.Kill(0) },
		},
		"two failovers": {
			options{beforeHandler(func(string) error { time.Sleep(10 * time.Millisecond); return nil })},
			func(r *oneWayRig) {
				r.SetMinInSync(1)
				r.send(100)
				for range 2 {
					primary := r.Primary()
					time.Sleep(200 * time.Millisecond)
					r.Kill(primary)
				}
			},
		},
		"etcd outage and a service config timeout": {
			options{understudytest.ClientOptions(transport.WithServiceConfig(
				`{"methodConfig":[{"name":[{"service":"test.Counter"}],"timeout":"5s"}]}`))},
			func(r *oneWayRig) {
				r.Store().SetDown(true)
				time.Sleep(2 * time.Second)
				r.send(20)
				time.Sleep(33 * time.Second)
				r.Store().SetDown(false)
			},
		},
		"not yet connected": {run: func(r *oneWayRig) {
			r.Store().SetDown(true)
			r.conn = r.Dial("new")
			r.send(20)
			time.Sleep(33 * time.Second)
			r.Store().SetDown(false)
		}},
		"below MinInSync": {options{stable, minInSync(2)}, func(r *oneWayRig) {
			r.Kill(1)
			r.Kill(2)
			time.Sleep(time.Second)
			r.send(20)
			time.Sleep(time.Second)
			r.Start(1)
		}},
		"group down": {options{stable, understudytest.Journals(journals.Sync)}, func(r *oneWayRig) {
			r.send(10)
			r.PowerCut(0, 1, 2)
			time.Sleep(33 * time.Second)
			r.send(10)
			for i := range 3 {
				r.Start(i)
			}
		}},
		"session expiry": {run: func(r *oneWayRig) { r.expireSession()() }},
		"session expiry and failover": {run: func(r *oneWayRig) {
			heal := r.expireSession()
			r.Kill(0)
			heal()
		}},
		"session expiry and handover to a new replica": {run: func(r *oneWayRig) {
			heal := r.expireSession()
			r.Start(r.AddReplica())
			r.AwaitInSync(4)
			if err := r.Replica(0).Handover(r.t.Context(), "replica3"); err != nil {
				r.t.Fatal(err)
			}
			heal()
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newOneWayRig(t, tc.opts...)
				r.send(1)
				r.check()
				tc.run(r)
				r.send(5)
				r.check()
			})
		})
	}
}

// A session's record shows that a call failed, but not its error. Flush reports such calls as
// Unknown, and the client does not resend them.
func TestOneWayUnknownOutcomeIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fail := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if name := req.(*wrapperspb.StringValue).GetValue(); name == "2" || name == "4" {
				return nil, status.Error(codes.Unavailable, "failed on request")
			}
			return next(ctx, req)
		}
		r := newOneWayRig(t, understudytest.ReplicaOptions(replica.WithReplicatedUnaryInterceptor(fail)))
		r.send(1)
		r.check()
		r.expireSession()()
		wantFlushError(t, r.flush(time.Minute), 2, codes.Unknown)
		r.accepted = slices.DeleteFunc(r.accepted, func(name string) bool { return name == "2" || name == "4" })
		r.check()
	})
}

func wantFlushError(t *testing.T, err error, failed int, code codes.Code) {
	t.Helper()
	var e *transport.FlushError
	if !errors.As(err, &e) || e.Failed != failed || status.Code(err) != code {
		t.Fatalf("Flush returned %v, want %d failures with %v", err, failed, code)
	}
}

func TestFlushReportsRejectedCallsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rejected := func(name string) bool { return strings.HasSuffix(name, "3") }
		r := newOneWayRig(t, beforeHandler(func(name string) error {
			if rejected(name) {
				return status.Error(codes.PermissionDenied, "rejected")
			}
			return nil
		}))
		r.check()
		r.send(30)
		concurrent := make(chan error, 1)
		go func() { concurrent <- r.flush(time.Second / 2) }()
		wantFlushError(t, r.flush(time.Second/2), 3, codes.PermissionDenied)
		wantFlushError(t, <-concurrent, 3, codes.PermissionDenied)
		r.accepted = slices.DeleteFunc(r.accepted, rejected)
		r.check()
	})
}

func TestOneWayQueueIsBounded(t *testing.T) {
	for capacity, payload := range map[int]string{8192: "x", 15: strings.Repeat("x", 1<<20)} {
		synctest.Test(t, func(t *testing.T) {
			r := newOneWayRig(t)
			r.Store().SetDown(true)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			for range capacity {
				if err := addOneWay(ctx, r.conn, payload); err != nil {
					t.Fatal(err)
				}
			}
			if err := addOneWay(ctx, r.conn, payload); status.Code(err) != codes.DeadlineExceeded {
				t.Fatalf("call on a full queue returned %v, want DeadlineExceeded", err)
			}
			if err := r.flush(time.Second); status.Code(err) != codes.DeadlineExceeded {
				t.Fatalf("Flush during the outage returned %v, want DeadlineExceeded", err)
			}

			blocked := make(chan error, 1)
			flushed := make(chan error, 1)
			go func() { blocked <- addOneWay(t.Context(), r.conn, payload) }()
			go func() { flushed <- r.flush(time.Minute) }()
			synctest.Wait()
			_ = r.conn.Close()
			wantFlushError(t, <-flushed, capacity, codes.Canceled)
			for _, err := range []error{<-blocked, r.flush(time.Second)} {
				if status.Code(err) != codes.Canceled {
					t.Errorf("got %v after Close, want Canceled", err)
				}
			}
			r.Store().SetDown(false)
		})
	}
}

func TestOneWayCallerResumesWhenQueueDrains(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newOneWayRig(t, understudytest.ClientOptions(transport.WithDefaultTimeout(time.Second)))
		r.Store().SetDown(true)
		time.AfterFunc(2*time.Second, func() { r.Store().SetDown(false) })
		for i := range 18 {
			if err := addOneWay(t.Context(), r.conn, fmt.Sprint(i, strings.Repeat("x", 1<<20))); err != nil {
				t.Fatal(err)
			}
		}
		if err := r.flush(time.Minute); err != nil {
			t.Fatal(err)
		}
		wantExecutedOnce(t, r.State(0).(*ledger), 18)
	})
}

// Flush reports lost data even if no call was in flight.
func TestFlushReportsDataLoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newOneWayRig(t)
		r.send(1)
		r.check()
		r.PowerCut(0, 1, 2)
		time.Sleep(3 * time.Second)
		mustSucceed(t, r.ReplaceGroup(0, r.View().Group.ID))
		time.Sleep(3 * time.Second)
		if err := r.flush(time.Second); status.Code(err) != codes.DataLoss {
			t.Errorf("Flush returned %v, want DataLoss", err)
		}
		if err := addOneWay(t.Context(), r.conn, "late"); status.Code(err) != codes.FailedPrecondition {
			t.Errorf("call to the replaced group returned %v, want FailedPrecondition", err)
		}
	})
}

func TestOneWayCallsUnderRandomFaults(t *testing.T) {
	forEachLevel(t, 2, func(t *testing.T, level understudy.Level, seed int) {
		r := newOneWayRig(t, understudytest.Level(level))
		random := rand.New(rand.NewPCG(uint64(seed), uint64(level-understudy.Reflected)))
		for range 12 {
			primary := r.Primary()
			r.send(random.IntN(20))
			time.Sleep(time.Duration(random.IntN(400)) * time.Microsecond)
			switch random.IntN(3) {
			case 0:
				r.Network().Reset("client", fmt.Sprint("replica", primary))
			case 1:
				_ = r.Replica(primary).Handover(t.Context(), "") // a refused handover is a valid step too
			case 2:
				r.Kill(primary)
				r.send(5)
				r.check()
				r.Start(primary)
				r.AwaitInSync(3)
			}
		}
		r.check()
	})
}
