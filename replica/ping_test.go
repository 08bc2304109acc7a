package replica_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/kitdefault"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func TestMain(m *testing.M) {
	kitdefault.WithoutContextValues = true
	goleak.VerifyTestMain(m)
}

// ping extends go-grpc-middleware's test service with a history of the executed calls.
type ping struct {
	testpb.TestPingService
	hook turnHook

	streams atomic.Int64 // number of running PingStream handlers

	mu    sync.Mutex // guards turns, which tests read concurrently
	turns []turnRecord
}

// turnHook runs inside each unary handler, on every replica.
type turnHook func(ctx context.Context, value string) error

// turnRecord describes one execution of a handler.
type turnRecord struct {
	Value    string
	OrderNum uint64
	Now      time.Time
	Rand     uint64
}

func (p turnRecord) String() string { return fmt.Sprintf("%d:%s", p.OrderNum, p.Value) }

// testpbMu guards a global variable in package testpb that every Ping writes.
var testpbMu sync.Mutex

func (p *ping) record(ctx context.Context, value string) (int, error) {
	t := turnRecord{Value: value, Now: understudy.Now(ctx), Rand: understudy.Rand(ctx).Uint64()}
	if turn := turn.FromContext(ctx); turn != nil {
		t.OrderNum = uint64(turn.OrderNum())
	}
	p.mu.Lock()
	p.turns = append(p.turns, t)
	n := len(p.turns)
	p.mu.Unlock()
	if p.hook == nil {
		return n, nil
	}
	return n, p.hook(ctx, value)
}

func (p *ping) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	n, err := p.record(ctx, req.Value)
	if err != nil {
		return nil, err
	}
	testpbMu.Lock()
	defer testpbMu.Unlock()
	resp, err := p.TestPingService.Ping(ctx, req)
	if err == nil {
		resp.Counter = int32(n)
	}
	return resp, err
}

func (p *ping) PingStream(stream testpb.TestService_PingStreamServer) error {
	p.streams.Add(1)
	defer p.streams.Add(-1)
	return p.TestPingService.PingStream(stream)
}

// PingError returns the requested error with a status detail attached.
func (p *ping) PingError(ctx context.Context, req *testpb.PingErrorRequest) (*testpb.PingErrorResponse, error) {
	if _, err := p.record(ctx, req.Value); err != nil {
		return nil, err
	}
	_, err := p.TestPingService.PingError(ctx, req)
	st, detailErr := status.Convert(err).WithDetails(durationpb.New(42 * time.Second))
	if detailErr != nil {
		return nil, detailErr
	}
	return nil, st.Err()
}

func (p *ping) Snapshot() (func(io.Writer) error, error) {
	b, err := json.Marshal(p.history())
	return func(w io.Writer) error {
		_, err := w.Write(b)
		return err
	}, err
}

func (p *ping) Restore(r io.Reader) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return json.NewDecoder(r).Decode(&p.turns)
}

func (p *ping) history() []turnRecord {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.turns)
}

// startPings starts three replicas of the ping service.
func startPings(t *testing.T, w turnHook, opts ...understudytest.Option) *understudytest.Cluster {
	t.Helper()
	return newReflected(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
		p := &ping{hook: w}
		testpb.RegisterTestServiceServer(s, p)
		return p
	}, append([]understudytest.Option{understudytest.Logger(verbose),
		understudytest.EachReplica(func(string) []replica.Option { return []replica.Option{pingStreams} }),
	}, opts...)...)
}

// agreedTurns waits for the replicas to catch up, checks that their histories match, and returns
// the history.
func agreedTurns(t *testing.T, c *understudytest.Cluster, replicas ...int) []turnRecord {
	t.Helper()
	c.AwaitExecuted()
	var first []turnRecord
	for n, i := range replicas {
		turns := c.State(i).(*ping).history()
		if n == 0 {
			first = turns
		} else if !slices.EqualFunc(first, turns, equalTurns) {
			t.Errorf("replica %d executed\n%v\nbut replica %d executed\n%v", replicas[0], first, i, turns)
		}
	}
	return first
}

func equalTurns(a, b turnRecord) bool {
	return a.Value == b.Value && a.OrderNum == b.OrderNum && a.Now.Equal(b.Now) && a.Rand == b.Rand
}

// countByValue returns how often each value was executed.
func countByValue(turns []turnRecord) map[string]int {
	n := map[string]int{}
	for _, t := range turns {
		n[t.Value]++
	}
	return n
}

// wantExecutedOnce checks that turns contains each value exactly once, and no other value.
func wantExecutedOnce(t *testing.T, turns []turnRecord, values ...string) {
	t.Helper()
	n := countByValue(turns)
	for _, v := range values {
		if n[v] != 1 {
			t.Errorf("%q was executed %d times, want 1", v, n[v])
		}
		delete(n, v)
	}
	if len(n) > 0 {
		t.Errorf("unexpected executions: %v", n)
	}
}

// send calls Ping with a 20 s timeout.
func send(
	ctx context.Context, conn grpc.ClientConnInterface, value string, opts ...grpc.CallOption,
) (*testpb.PingResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	return testpb.NewTestServiceClient(conn).Ping(ctx, &testpb.PingRequest{Value: value}, opts...)
}

// mustSend calls Ping and checks the reply.
func mustSend(t *testing.T, conn grpc.ClientConnInterface, value string) {
	t.Helper()
	if resp, err := send(t.Context(), conn, value); err != nil || resp.GetValue() != value {
		t.Errorf("Ping(%q) = %v, %v; want the value echoed", value, resp, err)
	}
}

// dialPlain connects directly to one replica, without Understudy's dial options.
func dialPlain(t *testing.T, network *simnet.Network, addr string) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(network.Dialer("plain")))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// serverEnv starts replicas on gRPC servers that the test builds. Use it inside a synctest bubble.
type serverEnv struct {
	t     *testing.T
	net   *simnet.Network
	store *memory.Store
	clock clock.Clock
}

func newServerEnv(t *testing.T) *serverEnv {
	return &serverEnv{t, simnet.New(), memory.NewStore(memory.Latency(100 * time.Microsecond)), clock.Monotonic()}
}

// newReplica creates a replica and its listener without starting it.
func (env *serverEnv) newReplica(
	host string, s replica.Snapshotter, opts ...replica.Option,
) (*replica.Replica, net.Listener) {
	env.t.Helper()
	lis, err := env.net.Listen(host)
	if err != nil {
		env.t.Fatal(err)
	}
	peers, err := env.net.Listen(host)
	if err != nil {
		env.t.Fatal(err)
	}
	ctx := replay.WithLoad(env.t.Context(), fakeload.Default)
	r, err := replica.New(ctx, "etcd:///lab", replica.State(s), append([]replica.Option{
		replica.WithName(host), replica.WithStore(env.store.Client("lab")), replica.WithClock(env.clock),
		replica.WithPeerListener(peers, nil, nil), replica.WithInsecurePeers(),
		replica.WithPeerDialer(env.net.Dialer(host)), replica.WithLogger(verbose),
		replica.WithJournal(new(journal.Memory)), replica.WithoutSessionAuth(),
	}, opts...)...)
	if err != nil {
		env.t.Fatal(err)
	}
	return r, lis
}

// serve runs r until the test ends. It returns once r is the primary or an in-sync backup.
func (env *serverEnv) serve(r *replica.Replica, s *grpc.Server, lis net.Listener) {
	env.t.Helper()
	ended := make(chan error, 1)
	go func() { ended <- r.Serve(context.Background(), s, lis) }()
	env.t.Cleanup(func() {
		if err := r.Stop(context.Background()); err != nil && !errors.Is(err, replica.ErrLastInSync) {
			env.t.Error(err)
		}
		if err := <-ended; err != nil {
			env.t.Errorf("Serve: %v", err)
		}
	})
	for range 10_000 {
		st := r.Status()
		if st.Role == replica.RolePrimary || st.Role == replica.RoleBackup && slices.Contains(st.InSync, st.Name) {
			return
		}
		time.Sleep(time.Millisecond)
	}
	env.t.Fatalf("replica is not in-sync after 10 s: %+v", r.Status())
}

// dial connects a client of the group.
func (env *serverEnv) dial(host string, opts ...grpc.DialOption) *grpc.ClientConn {
	env.t.Helper()
	with := []transport.Option{
		transport.WithStore(env.store.Client("lab")), transport.WithClock(env.clock), transport.WithLogger(verbose)}
	base := interceptor.DialOptions(with...)
	conn, err := grpc.NewClient("replicated://store:1/lab", append(append(base,
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(env.net.Dialer(host))),
		opts...)...)
	if err != nil {
		env.t.Fatal(err)
	}
	env.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// replyLoss drops the first reply for value by partitioning replica 0 from the client. After 50 ms
// it resets the connection, and kills the replica if kill is set.
type replyLoss struct {
	value string
	kill  bool
	c     *understudytest.Cluster
	once  sync.Once
	dead  sync.WaitGroup
}

func (l *replyLoss) hook(_ context.Context, value string) error {
	if value == l.value {
		l.once.Do(func() {
			link := simnet.Link{From: "replica0", To: "client"}
			l.c.Network().Partition(link)
			l.dead.Go(func() {
				time.Sleep(50 * time.Millisecond)
				if l.kill {
					l.c.Kill(0)
				}
				l.c.Network().Heal(link)
			})
		})
	}
	return nil
}
