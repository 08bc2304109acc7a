package replica_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// recorder is a stateful service that appends each written value to a list.
type recorder struct {
	mu     sync.Mutex // guards values, which tests read concurrently
	values []string
	exits  atomic.Bool // if set, the command "wait for an exit" calls runtime.Goexit in its Wait condition
}

func (rec *recorder) Snapshot() (func(io.Writer) error, error) {
	b, err := json.Marshal(rec.read())
	return func(w io.Writer) error {
		_, err := w.Write(b)
		return err
	}, err
}

func (rec *recorder) Restore(r io.Reader) error {
	rec.mu.Lock()
	defer rec.mu.Unlock()
	rec.values = nil
	return json.NewDecoder(r).Decode(&rec.values)
}

func (rec *recorder) add(value string) int64 {
	rec.mu.Lock()
	defer rec.mu.Unlock()
	rec.values = append(rec.values, value)
	return int64(len(rec.values))
}

func (rec *recorder) read() []string {
	rec.mu.Lock()
	defer rec.mu.Unlock()
	return slices.Clone(rec.values)
}

const write = "/test.Journal/Write"

var recorderDesc = testservice.Describe("test.Journal", testservice.Unary("Write",
	func(j interface{ add(string) int64 }, _ context.Context, value *wrapperspb.StringValue) (
		*wrapperspb.Int64Value, error,
	) {
		return wrapperspb.Int64(j.add(value.GetValue())), nil
	}))

// verbose prints replica and client logs if UNDERSTUDY_LOG is set.
var verbose = slog.New(slog.DiscardHandler)

func init() {
	if os.Getenv("UNDERSTUDY_LOG") != "" {
		verbose = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug}))
	}
}

func registerRecorder(s grpc.ServiceRegistrar) replica.Snapshotter {
	j := &recorder{}
	s.RegisterService(&recorderDesc, j)
	return j
}

// hostileEnv has three replicas, a well-behaved client, and a hostile client that sends raw
// protocol messages. Replica 0 is the initial primary.
type hostileEnv struct {
	trailer metadata.MD // from the last call of replicate
	t       *testing.T
	c       *understudytest.Cluster
	good    *grpc.ClientConn
	wrote   []string // values written by both clients

	// State of the hostile client.
	conns                 []*grpc.ClientConn // indexed by replica
	nonce                 []byte
	session, group, epoch uint64
	token                 uint64
	method                string // method for unary calls
	attached              stream // session stream to the primary
	seqNum                uint64 // last sequence number used
}

type stream = grpc.BidiStreamingClient[pb.AttachRequest, pb.AttachResponse]

func newHostileEnv(t *testing.T, opts ...understudytest.Option) *hostileEnv {
	t.Helper()
	return newHostileEnvWith(t, registerRecorder, opts...)
}

// newHostileEnvWith is like newHostileEnv, for another service. register must return a *recorder.
func newHostileEnvWith(
	t *testing.T, register func(grpc.ServiceRegistrar) replica.Snapshotter, opts ...understudytest.Option,
) *hostileEnv {
	t.Helper()
	s := &hostileEnv{
		t: t, c: newReflected(t, 3, register,
			append([]understudytest.Option{understudytest.Logger(verbose)}, opts...)...),
		nonce: []byte("the hostile one."), method: write,
	}
	s.good = s.c.Dial("good")
	s.checkServing()
	for i := range 3 {
		s.conns = append(s.conns, s.dial("hostile", fmt.Sprintf("replica%d:1", i)))
	}
	var w *pb.Welcome
	s.attached, w = s.attach(0, &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: s.nonce})
	s.session = w.Session
	s.token = w.Token
	s.group = w.Group
	s.epoch = w.Primary.Epoch
	return s
}

// dial opens a plain gRPC connection from the given host.
func (env *hostileEnv) dial(from, addr string) *grpc.ClientConn {
	env.t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(env.c.Network().Dialer(from)))
	if err != nil {
		env.t.Fatal(err)
	}
	env.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// checkServing verifies that a well-behaved call succeeds and that all replicas agree.
func (env *hostileEnv) checkServing() {
	env.t.Helper()
	env.checkServingOn(0, 1, 2)
}

// checkServingOn is like checkServing, but checks only the given replicas.
func (env *hostileEnv) checkServingOn(replicas ...int) {
	env.t.Helper()
	v := fmt.Sprint("good ", len(env.wrote))
	ctx, cancel := context.WithTimeout(env.t.Context(), 10*time.Second)
	defer cancel()
	n := new(wrapperspb.Int64Value)
	if err := env.good.Invoke(ctx, write, wrapperspb.String(v), n); err != nil {
		env.t.Fatalf("well-behaved call: %v", err)
	}
	env.wrote = append(env.wrote, v)
	if n.Value != int64(len(env.wrote)) {
		env.t.Errorf("well-behaved call returned count %d, want %d", n.Value, len(env.wrote))
	}
	env.checkState(replicas...)
}

// checkState verifies that the replicas have executed exactly the expected writes.
func (env *hostileEnv) checkState(replicas ...int) {
	env.t.Helper()
	env.c.AwaitExecuted()
	for _, i := range replicas {
		if got := env.c.State(i).(*recorder).read(); !slices.Equal(got, env.wrote) {
			env.t.Errorf("replica %d has %q, want %q", i, got, env.wrote)
		}
	}
}

// open opens a session stream to replica i without sending a Hello.
func (env *hostileEnv) open(i int) stream {
	env.t.Helper()
	ctx, cancel := context.WithTimeout(env.t.Context(), time.Minute)
	env.t.Cleanup(cancel)
	st, err := pb.NewConnectionClient(env.conns[i]).Attach(ctx)
	if err != nil {
		env.t.Fatal(err)
	}
	return st
}

// attach opens a session stream to replica i and completes the handshake.
func (env *hostileEnv) attach(i int, hello *pb.Hello) (stream, *pb.Welcome) {
	env.t.Helper()
	st := env.open(i)
	hello.LocalAddr = "hostile:0"
	sendAttach(env.t, st, &pb.AttachRequest{Hello: hello})
	resp, err := st.Recv()
	if err != nil || resp.GetWelcome() == nil {
		env.t.Fatalf("got %v, %v, want a welcome", resp, err)
	}
	if w := resp.GetWelcome(); w.Session == env.session && w.Token != env.token {
		env.t.Errorf("replica %d: session %d has token %x, want %x", i, w.Session, w.Token,
			env.token)
	}
	return st, resp.GetWelcome()
}

// attachOwn opens a stream to replica i for the hostile client's existing session.
func (env *hostileEnv) attachOwn(i int) stream {
	env.t.Helper()
	st, _ := env.attach(i, &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: env.nonce, Session: env.session,
		Group: env.group})
	return st
}

func sendAttach(t *testing.T, st stream, req *pb.AttachRequest) {
	t.Helper()
	if err := st.Send(req); err != nil && !errors.Is(err, io.EOF) { // on EOF, Recv returns the status
		t.Fatal(err)
	}
}

// wantStreamError drains a session stream and checks its final status.
func wantStreamError(t *testing.T, what string, st stream, code codes.Code, substr ...string) {
	t.Helper()
	for {
		if _, err := st.Recv(); err != nil {
			wantStatus(t, what, err, code, substr...)
			return
		}
	}
}

// wantRejectReason checks the reject reason in a stream's trailer.
func wantRejectReason(t *testing.T, what string, trailer metadata.MD, want pb.RejectReason) {
	t.Helper()
	if got := wire.RejectReasonIn(trailer.Get(wire.HeaderKey)); got != want {
		t.Errorf("%s: reject reason = %v, want %v", what, got, want)
	}
}

// header returns a valid request header for the hostile client's session.
func (env *hostileEnv) header(seqNum uint64) *pb.Header {
	return &pb.Header{Session: env.session, SeqNum: seqNum, Outstanding: 1, DestEpoch: env.epoch, Token: env.token}
}

func marshalHeader(h *pb.Header) (string, error) {
	b, err := proto.Marshal(h)
	return string(b), err
}

// call sends a unary RPC with header h to replica i and returns the reply's header.
func (env *hostileEnv) call(i int, h *pb.Header, value string) (*pb.Header, error) {
	env.t.Helper()
	v, err := marshalHeader(h)
	if err != nil {
		env.t.Fatal(err)
	}
	b, err := proto.Marshal(wrapperspb.String(value))
	if err != nil {
		env.t.Fatal(err)
	}
	return env.callRaw(i, b, v)
}

// callRaw is like call, with an arbitrary payload and arbitrary encoded headers.
func (env *hostileEnv) callRaw(i int, payload []byte, headers ...string) (*pb.Header, error) {
	env.t.Helper()
	ctx, cancel := context.WithTimeout(env.t.Context(), 10*time.Second)
	defer cancel()
	for _, h := range headers {
		ctx = metadata.AppendToOutgoingContext(ctx, wire.HeaderKey, h)
	}
	var trailer metadata.MD
	var reply []byte
	err := env.conns[i].Invoke(ctx, env.method, payload, &reply, grpc.ForceCodec(bytesCodec{}), grpc.Trailer(&trailer))
	if prefix, _, _ := wire.SplitHeader(reply); prefix != nil {
		env.t.Errorf("the reply's payload begins with a protocol header: %q", prefix)
	}
	values := trailer.Get(wire.HeaderKey)
	if len(values) == 0 {
		return nil, err
	}
	h := new(pb.Header)
	if parseErr := proto.Unmarshal([]byte(values[0]), h); parseErr != nil {
		env.t.Errorf("decode reply header: %v", parseErr)
	}
	return h, err
}

// mustWrite makes a valid call from the hostile client.
func (env *hostileEnv) mustWrite(seqNum uint64, value string) *pb.Header {
	env.t.Helper()
	h, err := env.call(0, env.header(seqNum), value)
	if err != nil || h.GetOrderNum() == 0 {
		env.t.Fatalf("valid write = %v, %v; want a reply with an order number", h, err)
	}
	env.wrote = append(env.wrote, value)
	return h
}

// bytesCodec passes bytes through without encoding.
type bytesCodec struct{}

func (bytesCodec) Marshal(v any) ([]byte, error) { return v.([]byte), nil }
func (bytesCodec) Unmarshal(b []byte, v any) error {
	*v.(*[]byte) = slices.Clone(b)
	return nil
}
func (bytesCodec) Name() string { return "proto" }

// wantStatus checks that err has the given code and contains all of the substrings.
func wantStatus(t *testing.T, what string, err error, code codes.Code, substr ...string) {
	t.Helper()
	if status.Code(err) != code {
		t.Errorf("%s: got %v, want %v", what, err, code)
	}
	wantErrorContains(t, what, err, substr...)
}

func wantErrorContains(t *testing.T, what string, err error, substr ...string) {
	t.Helper()
	for _, w := range substr {
		if err == nil || !strings.Contains(err.Error(), w) {
			t.Errorf("%s: error = %v, want it to contain %q", what, err, w)
		}
	}
}
