package stock

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

type text = *wrapperspb.StringValue

// ledger records each write as "principal:text".
type ledger struct {
	mu    sync.Mutex
	lines []string
}

var ledgerDesc = testservice.Describe("stock.Ledger",
	testservice.Unary("Add", (*ledger).add),
	testservice.Unary("Notify", (*ledger).notify).OneWay(),
	testservice.Unary("Count", (*ledger).count).ReadOnly(),
	testservice.Streaming[*ledger, text, text]("AddEach", true, true, each((*ledger).add)),
	testservice.Streaming[*ledger, text, text]("CountEach", true, true, each((*ledger).count)).ReadOnly())

// add returns the number of lines, except for a few special texts.
func (l *ledger) add(ctx context.Context, in text) (text, error) {
	l.mu.Lock()
	l.lines = append(l.lines, understudy.Principal(ctx)+":"+in.Value)
	n := strconv.Itoa(len(l.lines))
	l.mu.Unlock()
	switch in.Value {
	case "fail":
		return nil, status.Error(codes.Unavailable, n)
	case "large":
		return wrapperspb.String(strings.Repeat("x", 65<<10)), nil
	case "exit":
		runtime.Goexit()
	case "slow":
		pause(ctx)
	case "metadata":
		_ = grpc.SetHeader(ctx, metadata.Pairs("head", n))
		_ = grpc.SetTrailer(ctx, metadata.Pairs("tail", n))
	}
	return wrapperspb.String(n), nil
}

// pause performs a side effect that takes two seconds.
func pause(ctx context.Context) {
	_, _ = understudy.SideEffect(ctx, "effect", func(ctx context.Context) ([]byte, error) {
		select {
		case <-time.After(2 * time.Second):
		case <-ctx.Done():
		}
		return nil, nil
	})
}

func (l *ledger) notify(ctx context.Context, in text) (*emptypb.Empty, error) {
	_, err := l.add(ctx, in)
	return new(emptypb.Empty), err
}

// count returns "lines/principal/context value".
func (l *ledger) count(ctx context.Context, _ text) (text, error) {
	return wrapperspb.String(fmt.Sprintf("%d/%s/%s", len(l.all()), understudy.Principal(ctx), userOf(ctx))), nil
}

// each returns a streaming handler that answers every message with f.
func each(f func(*ledger, context.Context, text) (text, error)) func(*ledger, grpc.ServerStream) error {
	return func(l *ledger, stream grpc.ServerStream) (err error) {
		understudy.StreamState(stream.Context(), new(emptypb.Empty))
		for m := new(wrapperspb.StringValue); err == nil && stream.RecvMsg(m) == nil; {
			if m, err = f(l, stream.Context(), m); err == nil {
				err = stream.SendMsg(m)
			}
		}
		return err
	}
}

func (l *ledger) all() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.lines)
}

func (l *ledger) Snapshot() (func(io.Writer) error, error) {
	lines := l.all()
	return func(w io.Writer) error { return json.NewEncoder(w).Encode(lines) }, nil
}

func (l *ledger) Restore(r io.Reader) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return json.NewDecoder(r).Decode(&l.lines)
}

type userKey struct{}

func userOf(ctx context.Context) string {
	user, _ := ctx.Value(userKey{}).(string)
	return user
}

// authenticate turns the metadata "user" into a context value. It rejects mallory.
func authenticate(ctx context.Context) (context.Context, error) {
	switch user := metadata.ValueFromIncomingContext(ctx, "user"); {
	case len(user) == 0:
		return ctx, nil
	case user[0] == "mallory":
		return nil, status.Error(codes.Unauthenticated, "unknown user")
	default:
		md, _ := metadata.FromIncomingContext(ctx)
		md.Delete("user") // as interceptors do with secrets
		return context.WithValue(metadata.NewIncomingContext(ctx, md), userKey{}, user[0]), nil
	}
}

func authenticateUnary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	ctx, err := authenticate(ctx)
	if err != nil {
		return nil, err
	}
	return next(ctx, req)
}

type authenticatedStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s authenticatedStream) Context() context.Context { return s.ctx }

func authenticateStream(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	ctx, err := authenticate(ss.Context())
	if err != nil {
		return err
	}
	if userOf(ctx) != userOf(ss.Context()) {
		ss = authenticatedStream{ss, ctx}
	}
	return next(srv, ss)
}

func run(t *testing.T, f func(*testing.T)) {
	t.Parallel()
	synctest.Test(t, f)
}

// newLedgers starts three replicas that accept stock clients. Replica 0 is the primary. The
// group's level is Reflected, so that only the forwarding rules protect the calls.
func newLedgers(t *testing.T, opts ...understudytest.Option) *understudytest.Cluster {
	return newBareLedgers(t, append([]understudytest.Option{withAuthentication}, opts...)...)
}

// newBareLedgers is like newLedgers, without the interceptors that authenticate callers.
func newBareLedgers(t *testing.T, opts ...understudytest.Option) *understudytest.Cluster {
	return understudytest.New(t, 3, registerLedger, append([]understudytest.Option{
		understudytest.Level(understudy.Reflected), understudytest.ReplicaOptions(replica.WithStockClients(),
			replica.WithPrincipal(userOf)),
	}, opts...)...)
}

var withAuthentication = understudytest.ServerOptions(grpc.ChainUnaryInterceptor(authenticateUnary),
	grpc.ChainStreamInterceptor(authenticateStream))

func registerLedger(s grpc.ServiceRegistrar) replica.Snapshotter {
	l := new(ledger)
	s.RegisterService(&ledgerDesc, l)
	return l
}

func withOptions(opts ...replica.Option) understudytest.Option {
	return understudytest.EachReplica(func(string) []replica.Option { return opts })
}

var withRetries = grpc.WithDefaultServiceConfig(`{"methodConfig":[{"name":[{}],"retryPolicy":{"maxAttempts":5,
	"initialBackoff":"0.1s","maxBackoff":"1s","backoffMultiplier":2,"retryableStatusCodes":["UNAVAILABLE"]}}]}`)

const key = "idempotency-key"

func withMetadata(pairs ...string) context.Context {
	return metadata.AppendToOutgoingContext(context.Background(), pairs...)
}

// outcome returns a call's response, or the name of its status code.
func outcome(response string, err error) string {
	if err != nil {
		return status.Code(err).String()
	}
	return response
}

// call calls a method of the ledger with the given metadata and returns the outcome.
func call(conn *grpc.ClientConn, method, in string, pairs ...string) string {
	return invoke(withMetadata(pairs...), conn, "/stock.Ledger/"+method, wrapperspb.String(in))
}

func invoke(ctx context.Context, conn grpc.ClientConnInterface, method string, in any, opts ...grpc.CallOption) string {
	var out wrapperspb.StringValue
	err := conn.Invoke(ctx, method, in, &out, opts...)
	return outcome(out.Value, err)
}

func open(t *testing.T, conn *grpc.ClientConn, method string, pairs ...string) grpc.ClientStream {
	t.Helper()
	stream, err := conn.NewStream(metadata.AppendToOutgoingContext(t.Context(), pairs...),
		&grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		t.Fatal(err)
	}
	return stream
}

// exchange sends a message and returns the outcome of receiving one.
func exchange(stream grpc.ClientStream, in string) string {
	_ = testservice.Send(stream, in) // Receive returns the status
	return outcome(testservice.Receive(stream))
}

func expect(t *testing.T, got, want string) {
	t.Helper()
	if got != want {
		t.Errorf("got %.100q, want %q", got, want)
	}
}

func linesAt(c *understudytest.Cluster, i int) string {
	c.AwaitExecuted()
	return strings.Join(c.State(i).(*ledger).all(), " ")
}

func async(f func() string) <-chan string {
	result := make(chan string, 1)
	go func() { result <- f() }()
	return result
}
