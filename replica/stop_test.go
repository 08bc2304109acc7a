package replica_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

// slowRecorder is a recorder that sleeps or blocks on certain values.
type slowRecorder struct {
	recorder
	block chan struct{} // writes of "blocks" wait until this is closed
}

func (s *slowRecorder) add(value string) int64 {
	switch value {
	case "takes 3 s":
		time.Sleep(3 * time.Second)
	case "blocks":
		<-s.block
	}
	return s.recorder.add(value)
}

// stopFuncs lists the ways to stop a replica gracefully.
var stopFuncs = map[string]func(*grpc.Server, *replica.Replica){
	"GracefulStop": func(s *grpc.Server, _ *replica.Replica) { s.GracefulStop() },
	"Stop":         func(s *grpc.Server, _ *replica.Replica) { s.Stop() },
	"Replica.Stop": func(_ *grpc.Server, r *replica.Replica) { _ = r.Stop(context.Background()) },
}

// startThree starts three replicas. The first is the primary.
func (env *testEnv) startThree(
	s func() replica.Snapshotter, opts ...replica.Option,
) (all []*replica.Replica, ended []<-chan error) {
	env.t.Helper()
	opts = append([]replica.Option{replica.WithLevel(understudy.Reflected), replica.WithMinInSync(1)}, opts...)
	for _, host := range []string{"a", "b", "c"} {
		r, end := env.start(host, s(), opts...)
		waitFor(env.t, "replica", func() bool { return inSync(r) })
		all = append(all, r)
		ended = append(ended, end)
	}
	return all, ended
}

// startLoad starts clients that write continuously until over is called. longest returns and resets
// the maximum call latency.
func (env *testEnv) startLoad(clients int) (longest func() time.Duration, over func()) {
	var callers sync.WaitGroup
	var most atomic.Int64
	done := make(chan struct{})
	for i := range clients {
		conn := env.dial(fmt.Sprint("client", i))
		callers.Go(func() {
			for {
				start := time.Now()
				mustWrite(env.t, conn, "something")
				if took := int64(time.Since(start)); took > most.Load() {
					most.Store(took)
				}
				select {
				case <-done:
					return
				case <-time.After(time.Duration(100+i) * time.Microsecond):
				}
			}
		})
	}
	return func() time.Duration { return time.Duration(most.Swap(0)) }, func() {
		close(done)
		callers.Wait()
	}
}

func newSlow() replica.Snapshotter { return &slowRecorder{} }

// Stopping the grpc.Server shuts the replica down gracefully, and a backup takes over promptly.
func TestStoppingServerStopsReplicaGracefully(t *testing.T) {
	t.Parallel()
	for name, stop := range map[string]func(*grpc.Server){"GracefulStop": (*grpc.Server).GracefulStop,
		"Stop": (*grpc.Server).Stop} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				p := newTestEnv(t)
				all, ended := p.startThree(newSlow)
				conn := p.dial("client")
				mustWrite(t, conn, "first")
				for i, r := range all[:2] {
					start := time.Now()
					stop(p.servers[r])
					if took := time.Since(start); took > time.Second {
						t.Errorf("stopping took %v, want at most 1s", took)
					}
					if err := <-ended[i]; err != nil {
						t.Errorf("Serve: %v", err)
					}
					start = time.Now()
					mustWrite(t, conn, "known")
					mustWrite(t, p.dial("a new client"), "new")
					if took := time.Since(start); took > time.Second {
						t.Errorf("two calls took %v, want at most 1s", took)
					}
				}
			})
		})
	}
}

// Open streams do not delay a graceful stop, and resume on the next primary.
func TestStreamsResumeAfterGracefulStop(t *testing.T) {
	t.Parallel()
	for name, stop := range stopFuncs {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				p := newTestEnv(t)
				all, ended := p.startThree(func() replica.Snapshotter { return testservice.NewRoom() })
				stream, err := p.dial("client").NewStream(t.Context(), &testservice.RoomDesc.Streams[0],
					"/test.Room/Talk")
				if err != nil {
					t.Fatal(err)
				}
				roundTrip := func(line, want string) {
					t.Helper()
					start := time.Now()
					err := testservice.Send(stream, line)
					got := ""
					if err == nil {
						got, err = testservice.Receive(stream)
					}
					if took := time.Since(start); got != want || err != nil || took > time.Second {
						t.Errorf("received %q, %v after %v; want %q within 1s", got, err, took, want)
					}
				}
				roundTrip("ada", "ada comes")
				for i, r := range all[:2] {
					start := time.Now()
					stop(p.servers[r], r)
					if took := time.Since(start); took > time.Second {
						t.Errorf("stopping took %v, want at most 1s", took)
					}
					if err := <-ended[i]; err != nil {
						t.Errorf("Serve: %v", err)
					}
					roundTrip(fmt.Sprint(i), fmt.Sprint("ada: ", i))
				}
				if err := stream.CloseSend(); err != nil {
					t.Error(err)
				}
			})
		})
	}
}

// A stopping primary hands over without failing or delaying calls. One client has crashed, which
// would delay an ordinary failover.
func TestStoppedPrimaryHandsOver(t *testing.T) {
	t.Parallel()
	for name, stop := range stopFuncs {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				p := newTestEnv(t)
				all, ended := p.startThree(newSlow)
				mustWrite(t, p.dial("vanishes"), "something")
				longest, over := p.startLoad(8)
				time.Sleep(50 * time.Millisecond)
				longest()
				p.net.Kill("vanishes")
				for range 2 {
					i := slices.IndexFunc(all[:], func(r *replica.Replica) bool {
						return r.Status().Role == replica.RolePrimary
					})
					stop(p.servers[all[i]], all[i])
					if err := <-ended[i]; err != nil {
						t.Errorf("Serve: %v", err)
					}
					time.Sleep(20 * time.Millisecond)
				}
				over()
				if took := longest(); took > 10*time.Millisecond {
					t.Errorf("slowest call took %v, want at most 10ms", took)
				}
			})
		})
	}
}

// At Stable, calls stop waiting for a backup as soon as it has stopped gracefully.
func TestStoppedBackupDoesNotDelayCalls(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	for name, stop := range stopFuncs {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				p := newTestEnv(t)
				all, ended := p.startThree(newSlow, replica.WithLevel(understudy.Stable))
				longest, over := p.startLoad(8)
				time.Sleep(50 * time.Millisecond)
				longest()
				for i, r := range all[1:] {
					stop(p.servers[r], r)
					if err := <-ended[1+i]; err != nil {
						t.Errorf("Serve: %v", err)
					}
					time.Sleep(100 * time.Millisecond)
				}
				over()
				if took := longest(); took > 10*time.Millisecond {
					t.Errorf("slowest call took %v, want at most 10ms", took)
				}
			})
		})
	}
}

func TestGracefulStopWaitsForRPCs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newTestEnv(t)
		all, ended := p.startThree(newSlow)
		conn := p.dial("client")
		done := make(chan error, 1)
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
			defer cancel()
			done <- conn.Invoke(ctx, write, wrapperspb.String("takes 3 s"), new(wrapperspb.Int64Value))
		}()
		time.Sleep(time.Second)
		start := time.Now()
		p.servers[all[0]].GracefulStop()
		if took := time.Since(start); took < 2*time.Second || took > 3*time.Second {
			t.Errorf("GracefulStop took %v, want about the 2s left of the running RPC", took)
		}
		if err := <-ended[0]; err != nil {
			t.Errorf("Serve: %v", err)
		}
		if err := <-done; err != nil {
			t.Errorf("the call: %v", err)
		}
	})
}

// Serve's error names the hung handler, on the primary and on a backup.
func TestServeReturnsDespiteHungHandler(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newTestEnv(t)
		block := make(chan struct{})
		all, ended := p.startThree(func() replica.Snapshotter { return &slowRecorder{block: block} })
		t.Cleanup(func() { close(block) })
		conn := p.dial("client")
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
			defer cancel()
			_ = conn.Invoke(ctx, write, wrapperspb.String("blocks"), new(wrapperspb.Int64Value))
		}()
		time.Sleep(time.Second)
		for _, i := range []int{2, 0} {
			start := time.Now()
			_ = all[i].Stop(context.Background())
			if took := time.Since(start); took > 2*time.Second {
				t.Errorf("replica %d: Stop took %v, want at most 2s", i, took)
			}
			wantErrorContains(t, "Serve", <-ended[i], "while "+write+" was still running")
		}
	})
}

// Stop can precede Serve if a signal arrives during startup.
func TestServeReturnsImmediatelyAfterEarlyStop(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newTestEnv(t)
		lis, err := p.net.Listen("a")
		if err != nil {
			t.Fatal(err)
		}
		r, err := replica.New(t.Context(), "etcd:///test", replica.Stateless(), replica.WithName("a"),
			replica.WithStore(memory.NewStore()))
		if err != nil {
			t.Fatal(err)
		}
		for range 2 {
			if err := r.Stop(t.Context()); err != nil {
				t.Error(err)
			}
		}
		start := time.Now()
		if err := r.Serve(t.Context(), grpc.NewServer(interceptor.ServerOptions(r)...), lis); err != nil ||
			time.Since(start) > 0 {
			t.Errorf("Serve returned after %v with %v, want nil immediately", time.Since(start), err)
		}
		if _, err := lis.Accept(); !errors.Is(err, net.ErrClosed) {
			t.Errorf("Accept = %v, want net.ErrClosed", err)
		}
	})
}

// Stop frees a replica's resources even if Serve was never called. TestMain detects any
// goroutines that it leaks.
func TestStopWithoutServeFreesResources(t *testing.T) {
	t.Parallel()
	peers, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	r, err := replica.New(t.Context(), "etcd://127.0.0.1:1/test", replica.Stateless(), replica.WithName("a"),
		replica.WithPeerListener(peers, nil, nil))
	if err != nil {
		t.Fatal(err)
	}
	if err := r.Stop(t.Context()); err != nil {
		t.Error(err)
	}
	if err := peers.Close(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("the peer listener was left open: %v", err)
	}
}

// The grpc.Server may start serving a second listener before or after Replica.Serve.
func TestServerMayServeOtherListeners(t *testing.T) {
	t.Parallel()
	for _, before := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			p := newTestEnv(t)
			other, err := p.net.Listen("a")
			if err != nil {
				t.Fatal(err)
			}
			var r *replica.Replica
			var ended <-chan error
			serveOther := func(s *grpc.Server) { go func() { _ = s.Serve(other) }(); synctest.Wait() }
			if before {
				p.beforeServe = serveOther
			}
			r, ended = p.start("a", &recorder{})
			waitFor(t, "replica", func() bool { return inSync(r) })
			if !before {
				serveOther(p.servers[r])
			}
			conn := p.dial("client")
			mustWrite(t, conn, "first")
			if c, err := p.net.Dialer("client")(t.Context(), other.Addr().String()); err != nil {
				t.Errorf("the other listener: %v", err)
			} else {
				_ = c.Close()
			}
			p.servers[r].GracefulStop()
			if err := <-ended; err != nil {
				t.Errorf("Serve: %v", err)
			}
		})
	}
}

func TestServeReportsMisconfiguredServer(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		register func(r, other *replica.Replica, s *grpc.Server)
		substr   []string
	}{
		"shared with another replica": {func(r, other *replica.Replica, s *grpc.Server) {
			other.Registrar(s).RegisterService(&recorderDesc, &recorder{})
			r.Registrar(s).RegisterService(&recorderDesc, &recorder{})
		}, []string{"test.Journal", "a grpc.Server of its own"}},
		"duplicate service": {func(r, _ *replica.Replica, s *grpc.Server) {
			r.Registrar(s).RegisterService(&recorderDesc, &recorder{})
			r.Registrar(s).RegisterService(&recorderDesc, &recorder{})
		}, []string{"test.Journal", "registered twice"}},
		"registered elsewhere": {func(r, _ *replica.Replica, s *grpc.Server) {
			r.Registrar(grpc.NewServer(interceptor.ServerOptions(r)...)).RegisterService(&recorderDesc, &recorder{})
		}, []string{"registered on another server"}},
		"stopped": {func(r, _ *replica.Replica, s *grpc.Server) {
			r.Registrar(s).RegisterService(&recorderDesc, &recorder{})
			s.Stop()
		}, []string{grpc.ErrServerStopped.Error()}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				p := newTestEnv(t)
				r, s, lis := p.newReplica("a")
				other, _, _ := p.newReplica("b")
				tt.register(r, other, s)
				wantErrorContains(t, "Serve", r.Serve(t.Context(), s, lis), tt.substr...)
				_ = other.Stop(t.Context())
			})
		})
	}
}

// Registering a service after Serve makes Serve fail, where plain gRPC would exit the process.
func TestServiceRegisteredLateEndsServe(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newTestEnv(t)
		r, s, lis := p.newReplica("a")
		registrar := r.Registrar(s)
		ended := make(chan error, 1)
		go func() { ended <- r.Serve(context.Background(), s, lis) }()
		waitFor(t, "replica", func() bool { return inSync(r) })
		registrar.RegisterService(&recorderDesc, &recorder{})
		wantErrorContains(t, "Serve", <-ended, "test.Journal was registered after Serve",
			"register all services first")
	})
}

// newReplica creates a replica, its server and a listener without starting them.
func (env *testEnv) newReplica(host string) (*replica.Replica, *grpc.Server, net.Listener) {
	env.t.Helper()
	lis, err := env.net.Listen(host)
	if err != nil {
		env.t.Fatal(err)
	}
	peers, err := env.net.Listen(host)
	if err != nil {
		env.t.Fatal(err)
	}
	r, err := replica.New(env.t.Context(), "etcd:///test", replica.Stateless(), replica.WithName(host),
		replica.WithStore(env.store.Client("test")),
		replica.WithClock(env.clock), replica.WithPeerListener(peers, nil,
			nil), replica.WithInsecurePeers(), replica.WithPeerDialer(env.net.Dialer(host)))
	if err != nil {
		env.t.Fatal(err)
	}
	return r, grpc.NewServer(interceptor.ServerOptions(r)...), lis
}

// delayedRestore is a recorder with a slow Restore.
type delayedRestore struct {
	recorder
	delay time.Duration
}

func (d *delayedRestore) Restore(r io.Reader) error {
	time.Sleep(d.delay)
	return d.recorder.Restore(r)
}

// Stop on the last in-sync replica waits for a join in progress until its deadline. Without a
// successor it returns ErrLastInSync.
func TestLastInSyncReplicaWaitsForJoinInProgress(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(5 * time.Second) }) // let the abandoned Restore return
		p := newTestEnv(t)
		first, _ := p.start("a", &recorder{})
		waitFor(t, "primary", func() bool { return inSync(first) })
		conn := p.dial("client")
		mustWrite(t, conn, "first")
		successor, _ := p.start("b", &delayedRestore{delay: 2 * time.Second})
		time.Sleep(time.Second) // let the join start
		if err := first.Stop(t.Context()); err != nil {
			t.Errorf("Stop with a join in progress = %v, want nil", err)
		}
		mustWrite(t, conn, "second")
		if got := successor.Status(); got.Role != replica.RolePrimary {
			t.Errorf("successor status = %+v, want primary", got)
		}
		p.start("c", &delayedRestore{delay: 4 * time.Second})
		time.Sleep(time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := successor.Stop(ctx); !errors.Is(err, replica.ErrLastInSync) ||
			!errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Stop with a slow joiner = %v, want ErrLastInSync and DeadlineExceeded", err)
		}
		start := time.Now()
		alone := newTestEnv(t)
		last, ended := alone.start("a", &recorder{})
		waitFor(t, "primary", func() bool { return inSync(last) })
		if err := last.Stop(t.Context()); !errors.Is(err, replica.ErrLastInSync) || time.Since(start) > time.Second {
			t.Errorf("Stop without a joiner = %v after %v, want ErrLastInSync within 1s", err, time.Since(start))
		}
		if err := <-ended; err != nil {
			t.Errorf("Serve: %v", err)
		}
	})
}

// Every way of stopping the last in-sync replica lets a join in progress finish first.
func TestEveryGracefulStopWaitsForJoinInProgress(t *testing.T) {
	t.Parallel()
	type ends = func(r *replica.Replica, s *grpc.Server, end context.CancelCauseFunc)
	for name, stop := range map[string]ends{
		"Stop": func(r *replica.Replica, _ *grpc.Server, _ context.CancelCauseFunc) {
			_ = r.Stop(context.Background())
		},
		"context canceled": func(_ *replica.Replica, _ *grpc.Server, end context.CancelCauseFunc) {
			end(errors.New("SIGTERM"))
		},
		"GracefulStop":      func(_ *replica.Replica, s *grpc.Server, _ context.CancelCauseFunc) { s.GracefulStop() },
		"the server's Stop": func(_ *replica.Replica, s *grpc.Server, _ context.CancelCauseFunc) { s.Stop() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				p := newTestEnv(t)
				serveCtx, end := context.WithCancelCause(context.Background())
				defer end(nil)
				p.serveCtx = serveCtx
				first, ended := p.start("a", &recorder{})
				waitFor(t, "primary", func() bool { return inSync(first) })
				mustWrite(t, p.dial("client"), "first")
				p.serveCtx = nil
				successor, _ := p.start("b", &delayedRestore{delay: 2 * time.Second})
				time.Sleep(time.Second) // let the join start
				stop(first, p.servers[first], end)
				if err := <-ended; err != nil {
					t.Errorf("Serve: %v", err)
				}
				waitFor(t, "the successor to become primary", func() bool {
					return successor.Status().Role == replica.RolePrimary
				})
			})
		})
	}
}

func TestStopSucceedsWhileStoreIsDown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newTestEnv(t)
		p.store.SetDown(true)
		r, ended := p.start("a", &recorder{})
		time.Sleep(time.Second)
		if err := errors.Join(r.Stop(t.Context()), <-ended); err != nil {
			t.Error(err)
		}
	})
}
