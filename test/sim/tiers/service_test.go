package tiers

import (
	"bytes"
	"context"
	"log/slog"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/hang"
	"github.com/understudy-rpc/understudy/internal/testutil/kitdefault"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func TestMain(m *testing.M) {
	kitdefault.WithoutContextValues = true
	os.Exit(hang.Run(m))
}

type (
	name  = wrapperspb.StringValue
	count = wrapperspb.Int64Value
)

var counts = understudy.NewTable[*count]("counts")

// counter is the service of both groups. A method that ends in "There" calls the other group.
type counter struct{ other *grpc.ClientConn }

const prefix = "/tiers.Counter/"

var counterDesc = testservice.Describe("tiers.Counter",
	testservice.Unary("Add", counter.add).Key("value"),
	testservice.Unary("Get", counter.get).ReadOnly().Key("value"),
	testservice.Unary("Post", counter.post).OneWay().Key("value"),
	testservice.Unary("AddThere", relay("Add")).Key("value"),
	testservice.Unary("GetThere", relay("Get")).Key("value"),
	testservice.Unary("PostThere", relay("Post")).Key("value"),
	testservice.Unary("ReadThere", relay("Get")).ReadOnly().Key("value"),
	testservice.Streaming[counter, *name, *count]("Upload", true, false, counter.upload))

func (counter) add(ctx context.Context, n *name) (*count, error) {
	c, _ := counts.Get(ctx, understudy.Key(n.Value))
	c.Value++
	counts.Put(ctx, understudy.Key(n.Value), c)
	return c, nil
}

func (counter) get(ctx context.Context, n *name) (*count, error) {
	c, _ := counts.Get(ctx, understudy.Key(n.Value))
	return c, nil
}

// ignored is the name for which Post returns understudy.ErrEmptyReply.
const ignored = "ignored"

func (c counter) post(ctx context.Context, n *name) (*emptypb.Empty, error) {
	if n.Value == ignored {
		return nil, understudy.ErrEmptyReply
	}
	_, err := c.add(ctx, n)
	return new(emptypb.Empty), err
}

// upload is like add for the first message of a stream.
func (c counter) upload(s grpc.ServerStream) error {
	n := new(name)
	if err := s.RecvMsg(n); err != nil {
		return err
	}
	reply, _ := c.add(s.Context(), n)
	return s.SendMsg(reply)
}

// relay returns a handler that passes its request to a method of the other group.
func relay(method string) func(counter, context.Context, *name) (*count, error) {
	return func(c counter, ctx context.Context, n *name) (*count, error) {
		reply := new(count)
		return reply, c.other.Invoke(ctx, prefix+method, n, reply)
	}
}

// A dialer connects a starting replica to the other group.
type dialer func(p *understudytest.Process, service string) *grpc.ClientConn

func dialWith(opts ...grpc.DialOption) dialer {
	return func(p *understudytest.Process, service string) *grpc.ClientConn { return p.Dial(service, opts...) }
}

func release(other string, dial dialer) understudytest.Release {
	return understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
		c := counter{dial(p, other)}
		return understudytest.Release{
			Register: func(s grpc.ServiceRegistrar) { s.RegisterService(&counterDesc, c) },
			Tables:   []understudy.Declaration{counts},
		}
	})
}

// A pair is two groups that call each other. Replica 0 is the first primary of each.
type pair struct {
	front, back *understudytest.Cluster
	log         *buffer
}

func newPair(t *testing.T, replicas int, dial dialer, opts ...understudytest.Option) pair {
	p := pair{log: new(buffer)}
	opts = append([]understudytest.Option{
		understudytest.Logger(slog.New(slog.NewTextHandler(p.log, nil))),
		understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(principalOf)),
	}, opts...)

	p.front = release("back", dial).Start(t, replicas, append(opts, understudytest.Name("front"))...)
	p.back = release("front", dial).Start(t, replicas,
		append(opts, understudytest.Name("back"), understudytest.Beside(p.front))...)
	return p
}

// principalOf trusts the metadata "user", which stands for the name in a certificate.
func principalOf(ctx context.Context) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, "user"), "")
}

// partition drops the traffic between a host and the others, in both directions.
func (p pair) partition(host string, others ...string) {
	for _, other := range others {
		p.front.Network().Partition(simnet.Link{From: host, To: other})
		p.front.Network().Partition(simnet.Link{From: other, To: host})
	}
}

// perRPC is per-RPC credentials that work without TLS.
type perRPC map[string]string

func (p perRPC) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return p, nil
}
func (perRPC) RequireTransportSecurity() bool { return false }

// buffer is safe for concurrent use.
type buffer struct {
	mu   sync.Mutex
	data bytes.Buffer
}

func (b *buffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.data.Write(p)
}

func (b *buffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.data.String()
}

func call(ctx context.Context, conn *grpc.ClientConn, method, key string) (int64, error) {
	reply := new(count)
	err := conn.Invoke(ctx, prefix+method, wrapperspb.String(key), reply)
	return reply.Value, err
}

func mustCall(t *testing.T, conn *grpc.ClientConn, method, key string) int64 {
	t.Helper()
	n, err := call(t.Context(), conn, method, key)
	if err != nil {
		t.Fatalf("%s(%s): %v", method, key, err)
	}
	return n
}

// await polls done every millisecond, for 10 s of fake time.
func await(t *testing.T, what string, done func() bool) {
	t.Helper()
	for began := time.Now(); !done(); time.Sleep(time.Millisecond) {
		if time.Since(began) > 10*time.Second {
			t.Fatal("timed out waiting for", what)
		}
	}
}

// awaitCount waits until the primary of c has the given count.
func awaitCount(t *testing.T, c *understudytest.Cluster, key string, want int64) {
	t.Helper()
	await(t, "the count of "+key, func() bool {
		got, _ := counts.Get(c.Replica(c.Primary()).ReadContext(t.Context()), understudy.Key(key))
		return got.Value == want
	})
}

func wantMentions(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("want %q in: %.600s", part, text)
		}
	}
}

// bubble runs a subtest in fake time.
func bubble(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
}
