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

// journal is a service with a state: what it was given, in order.
type recorder struct {
	mu     sync.Mutex // guards values: tests read them, too
	values []string
	exits  atomic.Bool // a condition that a handler waits for ends the goroutine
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

// verbose shows what replicas and clients log.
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

// siege is three replicas, a client that keeps the rules, and one that doesn't. Replica 0 leads at
// first.
type hostileEnv struct {
	trailer metadata.MD // of the last follower's stream
	t       *testing.T
	c       *understudytest.Cluster
	good    *grpc.ClientConn
	wrote   []string // by both, so far

	// Of the hostile client.
	conns                 []*grpc.ClientConn // to each replica
	nonce                 []byte
	session, group, epoch uint64
	token                 uint64
	method                string // what its RPCs call
	attached              stream // to the primary
	seqNum                uint64 // the last one
}

type stream = grpc.BidiStreamingClient[pb.AttachRequest, pb.AttachResponse]

func newHostileEnv(t *testing.T, opts ...understudytest.Option) *hostileEnv {
	t.Helper()
	return newHostileEnvWith(t, registerRecorder, opts...)
}

// besiegeService is besiege with another service, whose state is a journal, too.
func newHostileEnvWith(
	t *testing.T, register func(grpc.ServiceRegistrar) replica.Snapshotter, opts ...understudytest.Option,
) *hostileEnv {
	t.Helper()
	s := &hostileEnv{
		t: t, c: understudytest.New(t, 3, register,
			append([]understudytest.Option{understudytest.Logger(verbose)}, opts...)...),
		nonce: []byte("the hostile one."), method: write,
	}
	s.good = s.c.Dial("good")
	s.checkServing()
	for i := range 3 {
		s.conns = append(s.conns, s.dial("hostile", fmt.Sprintf("replica%d:1", i)))
	}
	var w *pb.Welcome
	s.attached, w = s.attach(0, &pb.Hello{Protocol: wire.Protocol, Nonce: s.nonce})
	s.session, s.token, s.group, s.epoch = w.Session, w.Token, w.Group, w.Primary.Epoch
	return s
}

// dial connects to an address as anybody can.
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

// serves checks that the group goes on: a good call is executed, and the replicas that run agree.
func (env *hostileEnv) checkServing() {
	env.t.Helper()
	env.checkServingOn(0, 1, 2)
}

// servesOn is serves when only these replicas run.
func (env *hostileEnv) checkServingOn(replicas ...int) {
	env.t.Helper()
	v := fmt.Sprint("good ", len(env.wrote))
	ctx, cancel := context.WithTimeout(env.t.Context(), 10*time.Second)
	defer cancel()
	n := new(wrapperspb.Int64Value)
	if err := env.good.Invoke(ctx, write, wrapperspb.String(v), n); err != nil {
		env.t.Fatalf("a good call: %v", err)
	}
	env.wrote = append(env.wrote, v)
	if n.Value != int64(len(env.wrote)) {
		env.t.Errorf("a good call was number %d, want %d", n.Value, len(env.wrote))
	}
	env.checkState(replicas...)
}

// agree checks that replicas have executed what was written, and no more.
func (env *hostileEnv) checkState(replicas ...int) {
	env.t.Helper()
	env.c.AwaitExecuted()
	for _, i := range replicas {
		if got := env.c.State(i).(*recorder).read(); !slices.Equal(got, env.wrote) {
			env.t.Errorf("replica %d has %q, want %q", i, got, env.wrote)
		}
	}
}

// open opens a stream to a replica, and says nothing on it.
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

// attach opens a stream to a replica, and waits for its welcome.
func (env *hostileEnv) attach(i int, hello *pb.Hello) (stream, *pb.Welcome) {
	env.t.Helper()
	st := env.open(i)
	sendAttach(env.t, st, &pb.AttachRequest{Hello: hello})
	resp, err := st.Recv()
	if err != nil || resp.GetWelcome() == nil {
		env.t.Fatalf("got %v, %v, want a welcome", resp, err)
	}
	if w := resp.GetWelcome(); w.Session == env.session && w.Token != env.token {
		env.t.Errorf("replica %d welcomes session %d with token %x, the one before with %x", i, w.Session, w.Token,
			env.token)
	}
	return st, resp.GetWelcome()
}

// mine attaches the hostile client's own session.
func (env *hostileEnv) attachOwn(i int) stream {
	env.t.Helper()
	st, _ := env.attach(i, &pb.Hello{Protocol: wire.Protocol, Nonce: env.nonce, Session: env.session, Group: env.group})
	return st
}

func sendAttach(t *testing.T, st stream, req *pb.AttachRequest) {
	t.Helper()
	if err := st.Send(req); err != nil && !errors.Is(err, io.EOF) { // EOF: Recv has the reason
		t.Fatal(err)
	}
}

// ends checks how a stream ends.
func wantStreamError(t *testing.T, what string, st stream, code codes.Code, substr ...string) {
	t.Helper()
	for {
		if _, err := st.Recv(); err != nil {
			wantStatus(t, what, err, code, substr...)
			return
		}
	}
}

// refuses checks whether a stream has ended with a replica's own word for it.
func wantRejectReason(t *testing.T, what string, trailer metadata.MD, want pb.RejectReason) {
	t.Helper()
	if got := wire.RejectReasonIn(trailer.Get(wire.HeaderKey)); got != want {
		t.Errorf("%s: the trailer has %v, want %v", what, got, want)
	}
}

// header is one that a good client would send.
func (env *hostileEnv) header(seqNum uint64) *pb.Header {
	return &pb.Header{Session: env.session, SeqNum: seqNum, Outstanding: 1, DestEpoch: env.epoch, Token: env.token}
}

func marshalHeader(h *pb.Header) (string, error) {
	b, err := proto.Marshal(h)
	return string(b), err
}

// call sends an RPC to a replica under a header, and returns the one in the reply.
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

// raw sends an RPC with whatever bytes under whatever headers.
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
		env.t.Errorf("the reply's header: %v", parseErr)
	}
	return h, err
}

// writes makes one good call of the hostile client.
func (env *hostileEnv) mustWrite(seqNum uint64, value string) *pb.Header {
	env.t.Helper()
	h, err := env.call(0, env.header(seqNum), value)
	if err != nil || h.GetOrderNum() == 0 {
		env.t.Fatalf("got %v, %v", h, err)
	}
	env.wrote = append(env.wrote, value)
	return h
}

// bytesCodec sends bytes as they are.
type bytesCodec struct{}

func (bytesCodec) Marshal(v any) ([]byte, error) { return v.([]byte), nil }
func (bytesCodec) Unmarshal(b []byte, v any) error {
	*v.(*[]byte) = slices.Clone(b)
	return nil
}
func (bytesCodec) Name() string { return "proto" }

// wants checks an error's code, and what its text must tell the user.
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
			t.Errorf("%s: the error %v doesn't mention %q", what, err, w)
		}
	}
}
