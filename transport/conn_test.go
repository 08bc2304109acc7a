package transport_test

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/testutil/fakestore"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport"
)

// A target need not be a valid URL, but it must have our scheme and a group.
func TestInvalidTargetFailsCalls(t *testing.T) {
	t.Parallel()
	for target, ok := range map[string]bool{
		"replicated://127.0.0.1:2379,127.0.0.1:2380/greeter": true,
		"replicated://[::1]:1,[::2]:2/greeter":               true, // not a URL
		"127.0.0.1:50051":                                    false,
		"dns:///localhost:50051":                             false,
		"passthrough:///a:1":                                 false,
		"etcd://127.0.0.1:1/test":                            false,
		"replicated://a:1":                                   false,
	} {
		t.Run(target, func(t *testing.T) {
			t.Parallel()
			runInFakeTime(t, func(t *testing.T, ctx context.Context) {
				c := newCluster(t, "a")
				conn, err := grpc.NewClient(target,
					append(transport.DialOptions(c.options()...), c.dialer(),
						grpc.WithTransportCredentials(insecure.NewCredentials()))...)
				if err != nil {
					t.Fatal(err)
				}
				defer c.stop()
				defer func() { _ = conn.Close() }()
				r := <-callEchoAsync(ctx, conn, "hello")
				if ok {
					wantReply(t, "hello from a", r)
					return
				}
				wantStatus(t, r.err, codes.FailedPrecondition, `target "`)
			})
		})
	}
}

// A configured timeout applies to a whole call, and not to the session's streams.
func TestUsersServiceConfigIsMerged(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a")
		c.answer = func(q *request) *answer {
			if q.header.SeqNum > 1 {
				return &answer{header: &pb.Header{SourceEpoch: 10,
					RejectReason: pb.RejectReason_REJECT_REASON_NOT_PRIMARY},
					delay: 900 * time.Millisecond, err: status.Error(codes.Unavailable, "retry")}
			}
			return nil
		}
		conn := c.dial(transport.WithServiceConfig(`{"methodConfig": [{"name": [{}], "timeout": "2s"}]}`))
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		r := <-callEchoAsync(ctx, conn, "slow")
		wantStatus(t, r.err, codes.DeadlineExceeded, "")
		if r.took != 2*time.Second {
			t.Errorf("call took %v, want 2s", r.took)
		}
		before := c.stream("a")
		time.Sleep(10 * time.Second)
		if c.stream("a") != before {
			t.Error("the method timeout closed the session's stream")
		}
	})
}

func TestReplacedBalancerPolicyFailsCalls(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string]struct {
		more []grpc.DialOption
		ours []transport.Option
		want string
	}{
		"gRPC's option": {more: []grpc.DialOption{grpc.WithDefaultServiceConfig(
			`{"loadBalancingConfig": [{"round_robin": {}}]}`)}, want: "WithServiceConfig"},
		"no policy": {more: []grpc.DialOption{grpc.WithDefaultServiceConfig(`{}`)}, want: "WithServiceConfig"},
		"ours": {ours: []transport.Option{transport.WithServiceConfig(
			`{"loadBalancingConfig": [{"round_robin": {}}]}`)}, want: "loadBalancingConfig would replace"},
		"policy": {ours: []transport.Option{transport.WithServiceConfig(
			`{"loadBalancingPolicy": "round_robin"}`)}, want: "loadBalancingPolicy would replace"},
		"JSON": {ours: []transport.Option{transport.WithServiceConfig(`{`)}, want: "WithServiceConfig"},
		"methods": {ours: []transport.Option{transport.WithServiceConfig(`{"methodConfig": 1}`)},
			want: "methodConfig"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runInFakeTime(t, func(t *testing.T, ctx context.Context) {
				c := newCluster(t, "a", "b")
				conn := c.dialWith(opts.more, opts.ours...)
				_, err := callEcho(ctx, conn, "hello")
				wantStatus(t, err, codes.FailedPrecondition, opts.want)
				_, err = healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{})
				wantStatus(t, err, codes.FailedPrecondition, opts.want)
				if n := len(c.received()) + len(c.streams()); n != 0 {
					t.Errorf("%d calls and streams arrived, want 0", n)
				}
			})
		})
	}
}

// secret is per-RPC credentials.
type secret struct{ asked atomic.Int32 }

func (k *secret) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	k.asked.Add(1)
	return map[string]string{"authorization": "secret"}, nil
}
func (k *secret) RequireTransportSecurity() bool { return false }

// Per-RPC credentials and stream interceptors also apply to the session's streams.
func TestCredentialsApplyToSessionStreams(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		var intercepted atomic.Int32
		conn := c.dialWith([]grpc.DialOption{
			grpc.WithPerRPCCredentials(new(secret)),
			grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn,
				method string, streamer grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
				intercepted.Add(1)
				return streamer(metadata.AppendToOutgoingContext(ctx, "seen", method), desc, cc, method, opts...)
			}),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(100)), // must not apply to session streams
		})
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		for _, s := range c.streams() {
			for key, want := range map[string]string{"authorization": "secret",
				"seen": pb.Connection_Attach_FullMethodName} {
				if v := metadata.ValueFromIncomingContext(s.ctx, key); len(v) != 1 || v[0] != want {
					t.Errorf("metadata %s = %v, want %s", key, v, want)
				}
			}
		}
		for _, q := range c.received() {
			if v := metadata.ValueFromIncomingContext(q.ctx, "authorization"); len(v) != 1 || v[0] != "secret" {
				t.Errorf("authorization = %v, want [secret]", v)
			}
		}
		if n := intercepted.Load(); n != 2 {
			t.Errorf("%d streams intercepted, want 2", n)
		}
		run := c.run(2, 2)
		run.Sealed = make([]byte, 1000)
		c.stream("b").send(&pb.AttachResponse{SourceOrderInfo: []*pb.Run{run}})
		synctest.Wait()
		c.stream("b") // fails the test if the stream was closed
	})
}

// Unreplicated calls carry no protocol header, and go to any replica while the primary is unknown.
func TestUnreplicatedCallsGoToThePrimary(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		c.hello = func(*stream, *pb.Hello) bool { return true } // without a Welcome the primary stays unknown
		conn := c.dial(transport.WithUnreplicated("test.Echo"))
		if _, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{}); err != nil {
			t.Fatal(err)
		}
		watch, err := healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := watch.Recv(); err != nil {
			t.Fatal(err)
		}
		c.set(func() {
			c.hello = nil
			c.answer = func(*request) *answer { return &answer{} }
		})
		for _, s := range c.streams() {
			s.kill(nil)
		}
		time.Sleep(time.Second)
		for range 10 {
			wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		}
		for _, q := range c.received() {
			if q.header != nil {
				t.Errorf("unreplicated call has protocol header %v", q.header)
			}
		}
		c.crash("a")
		time.Sleep(time.Second)
		wantReply(t, "hello from b", <-callEchoAsync(ctx, conn, "hello"))
	})
}

// newerRecord is a store whose record has a later format. Its watch therefore sends nothing.
type newerRecord struct{ store }

func (newerRecord) Read(context.Context) (election.State, error) {
	_, err := record.Decode("record", `{"format":2}`)
	return election.State{}, err
}

func TestCallFailsIfTheRecordHasANewerFormat(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a")
		conn := c.dial(transport.WithStore(fakestore.Of(newerRecord{store{c: c, away: true}})))
		ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
		defer cancel()
		_, err := callEcho(ctx, conn, "hello")
		wantStatus(t, err, codes.FailedPrecondition, "upgrade to that version or a later one")
	})
}

// The test also covers a store that cannot be dialed, and closing the store's client.
func TestCallsWaitForTheStore(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a")
		conn := c.dial(transport.WithStore(fakestore.Of(store{c: c, away: true})))
		one, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_, err := callEcho(one, conn, "hello")
		wantStatus(t, err, codes.DeadlineExceeded, "nothing was sent (the store has not returned the list of replicas)")
		r := <-callEchoAsync(context.Background(), conn, "hello")
		wantStatus(t, r.err, codes.Unknown, "call without a deadline timed out")
	})
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a")
		conn := c.dial(transport.WithElectionDialer(func([]string, string) (election.Election, io.Closer, error) {
			return nil, nil, errors.New("no such store")
		}))
		_, err := callEcho(ctx, conn, "hello")
		wantStatus(t, err, codes.FailedPrecondition, "no such store")
	})
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a")
		closed := &closer{}
		dial := func(at []string, group string) (election.Election, io.Closer, error) {
			if group != "greeter" || !slices.Equal(at, []string{"127.0.0.1:2379"}) {
				t.Errorf("dialed group %q at %q, want greeter at 127.0.0.1:2379", group, at)
			}
			return store{c: c}, closed, nil
		}
		conn := c.dial(transport.WithElectionDialer(dial))
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		_ = conn.Close()
		if closed.times != 1 {
			t.Errorf("the store's client was closed %d times, want 1", closed.times)
		}
	})
}

type closer struct{ times int }

func (c *closer) Close() error { c.times++; return nil }

// The client keeps an unlisted replica until its stream ends, follows address changes, and connects
// to new replicas.
func TestClientTracksMembershipChanges(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		conn := c.dial()
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		c.stream("b")
		c.list() // all registrations expire
		time.Sleep(time.Second)
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		if n := len(c.streams()); n != 2 {
			t.Fatalf("got %d streams, want 2", n)
		}
		c.stream("b").kill(nil)
		time.Sleep(time.Second)
		if n := len(c.streams()); n != 1 {
			t.Errorf("got %d streams after unlisted replica b disconnected, want 1", n)
		}
		c.crash("b")
		c.start("b", "b:2", 7)
		c.start("c", "c:1", 3)
		c.list("a", "b", "c")
		time.Sleep(time.Second)
		for _, name := range []string{"a", "b", "c"} {
			if len(c.stream(name).sent()) == 0 {
				t.Errorf("nothing sent to %s", name)
			}
		}
		c.start("b", "b:3", 8) // while the old process still runs
		c.mu.Lock()
		old := c.replicas["b:2"]
		delete(c.replicas, "b:2")
		c.mu.Unlock()
		defer old.srv.Stop()
		c.list("a", "b", "c")
		time.Sleep(time.Second)
		c.mu.Lock()
		left := len(old.streams)
		c.mu.Unlock()
		if left != 0 || len(c.stream("b").sent()) == 0 {
			t.Errorf("got %d streams to b's old address, want 0 and traffic to the new one", left)
		}

		// Views from a restored or replaced store are ignored.
		good := c.now
		for _, bad := range []election.State{{Revision: good.Revision - 1},
			{Revision: good.Revision + 1, Group: election.Group{ID: 1}}} {
			c.publish(bad)
			c.stream("c").kill(nil)
			time.Sleep(time.Second)
			c.stream("c")
		}
	})
}

// The reconnect backoff stays near one second, however long the replica was down.
func TestClientReconnectsToRestartedReplica(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		conn := c.dial()
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		c.crash("b")
		time.Sleep(40 * time.Second)
		c.start("b", "b:1", 9)
		time.Sleep(2300 * time.Millisecond) // connection and stream, each 1.2 s at most
		c.stream("b")
	})
}

// With calls in flight the session is left to expire. Close waits only briefly for the primary.
func TestCloseEndsSessionAtPrimary(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name                          string
		ignoreClose, calls, wantClose bool
		unstable                      bool
		took                          time.Duration
	}{
		{name: "idle", wantClose: true},
		{name: "unanswered", wantClose: true, ignoreClose: true, took: 100 * time.Millisecond},
		{name: "with a call in flight", calls: true},
		{name: "never stable", wantClose: true, unstable: true, took: time.Second},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			runInFakeTime(t, func(t *testing.T, ctx context.Context) {
				c := newCluster(t, "a", "b")
				c.ignoreClose = tt.ignoreClose
				conn := c.dial()
				wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
				if !tt.unstable {
					c.broadcast(&pb.AttachResponse{Stable: 2, StableEpoch: 10})
				}
				if tt.calls {
					c.set(func() { c.answer = hangAtA })
					callEchoAsync(ctx, conn, "hello")
				}
				a := c.stream("a")
				b := c.stream("b")
				start := time.Now()
				_ = conn.Close()
				if took := time.Since(start); took != tt.took {
					t.Errorf("Close took %v, want %v", took, tt.took)
				}
				synctest.Wait()
				for _, s := range []*stream{a, b} {
					s.mu.Lock()
					if want := tt.wantClose && s == a; s.closedGracefully != want {
						t.Errorf("%s: closedGracefully = %v, want the opposite",
							s.replica.member.Name, s.closedGracefully)
					}
					s.mu.Unlock()
				}
			})
		})
	}
}

// The new stream resends the frames. An idle stream with nothing unacknowledged stays open.
func TestStreamReconnectsAfterAckTimeout(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		c := newCluster(t, "a", "b")
		c.noAcks = true
		conn := c.dial()
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
		first := c.stream("b")
		time.Sleep(1500 * time.Millisecond) // time for one reconnect
		again := c.stream("b")
		if again == first {
			t.Error("the unacknowledged stream was not replaced")
		}
		if sent := again.frames(); len(sent) != 1 || sent[0].SeqNum != 1 {
			t.Errorf("frames on the new stream = %v, want seqNum 1", sent)
		}
		again.send(&pb.AttachResponse{FramesUpTo: 1})
		time.Sleep(5 * time.Second)
		if c.stream("b") != again {
			t.Error("the idle stream was closed although all frames were acknowledged")
		}
	})
}
