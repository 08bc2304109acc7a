package replica_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// unaryRequest borrows a well-known type. Name is the key, Number the length of the reply's text,
// TypeUrl an instruction for the test's hooks, and DefaultValue padding.
type unaryRequest = typepb.Field

// unaryHook is the body of the handlers of test.Unary.
type unaryHook func(context.Context, *unaryRequest) error

func (hook unaryHook) serve(ctx context.Context, r *unaryRequest) (*wrapperspb.StringValue, error) {
	return wrapperspb.String(strings.Repeat("x", int(r.Number))), hook(ctx, r)
}

const unaryWrite, unaryRead, unaryAtPrimary = "/test.Unary/Write", "/test.Unary/Read", "/test.Unary/AtPrimary"

var (
	unaryMethods = []string{unaryWrite, unaryRead, unaryAtPrimary}
	unaryDesc    = testservice.Describe("test.Unary", testservice.Unary("Write", unaryHook.serve),
		testservice.Unary("Read", unaryHook.serve).ReadOnly(), testservice.Unary("AtPrimary", unaryHook.serve))
	unaryTable = understudy.NewTable[*wrapperspb.StringValue]("unary")
)

// sleepHook makes a call last for the duration in its TypeUrl, if any.
func sleepHook(ctx context.Context, r *unaryRequest) error {
	d, err := time.ParseDuration(r.TypeUrl)
	if err != nil {
		return nil
	}
	_, err = understudy.SideEffect(ctx, "sleep", func(context.Context) ([]byte, error) {
		time.Sleep(d)
		return nil, nil
	})
	return err
}

// A unaryWay is a kind of client and a load.
type unaryWay struct {
	name  string
	load  fakeload.Func
	entry []int // the replica of a stock client; nil for the library's client
}

var unaryWays = []unaryWay{
	{"quiet", fakeload.Quiet, nil},
	{"busy", fakeload.Busy, nil},
	{"crowded", fakeload.Crowded, nil},
	{"stock at the primary", fakeload.Quiet, []int{0}},
	{"stock at a quiet backup", fakeload.Quiet, []int{1}},
	{"stock at a busy backup", fakeload.Busy, []int{1}},
}

// unaryEnv is a group and a plain gRPC server that both serve test.Unary.
type unaryEnv struct {
	t    *testing.T
	c    *understudytest.Cluster
	load atomic.Pointer[fakeload.Func]
}

func newUnaryEnv(t *testing.T, hook unaryHook, server []grpc.ServerOption, opts ...understudytest.Option) *unaryEnv {
	t.Helper()
	env := &unaryEnv{t: t}
	env.load.Store(&unaryWays[0].load)
	register := func(s grpc.ServiceRegistrar) replica.Snapshotter {
		s.RegisterService(&unaryDesc, hook)
		return nil
	}
	env.c = understudytest.New(t, 3, register, append(opts, understudytest.Tables(unaryTable),
		understudytest.ServerOptions(server...),
		understudytest.Load(func() (int, int) { return (*env.load.Load())() }),
		understudytest.ReplicaOptions(replica.WithKey(unaryWrite, "name"), replica.WithKey(unaryRead, "name"),
			replica.WithKey(unaryAtPrimary, "name"), replica.WithPrimaryOnly(unaryAtPrimary),
			replica.WithStockClients(),
			replica.WithPrincipal(replica.Anonymous), replica.WithIncomingMetadata("user")))...)
	plain := grpc.NewServer(server...)
	register(plain)
	lis, err := env.c.Network().Listen("plain")
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = plain.Serve(lis) }()
	t.Cleanup(plain.Stop)
	return env
}

// dialPlain connects to the plain server.
func (env *unaryEnv) dialPlain(opts ...grpc.DialOption) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///plain:1", append(opts,
		grpc.WithContextDialer(env.c.Network().Dialer("client")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		env.t.Fatal(err)
	}
	env.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// dial switches the group to the way's load, and connects a client.
func (env *unaryEnv) dial(w unaryWay, opts ...grpc.DialOption) *grpc.ClientConn {
	env.load.Store(&w.load)
	if w.entry != nil {
		return env.c.DialStock("client", w.entry, opts...)
	}
	return env.c.Dial("client", opts...)
}

// warmUp makes the calls after which a busy primary multiplexes a method.
func (env *unaryEnv) warmUp(conn *grpc.ClientConn, method string) {
	env.t.Helper()
	_, err1 := callUnary(env.t.Context(), conn, method, new(unaryRequest))
	_, err2 := callUnary(env.t.Context(), conn, method, new(unaryRequest))
	if err := errors.Join(err1, err2); err != nil {
		env.t.Fatal(err)
	}
}

// callUnary returns the length of the reply's text.
func callUnary(
	ctx context.Context, conn *grpc.ClientConn, method string, r *unaryRequest, opts ...grpc.CallOption,
) (int, error) {
	if r.Name == "" {
		r.Name = "key"
	}
	reply := new(wrapperspb.StringValue)
	err := conn.Invoke(ctx, method, r, reply, opts...)
	return len(reply.Value), err
}
