package transport_test

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/testutil/fakestore"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	groupID = 0xbeef
	newest  = 1 << 40 // higher than any revision of the fake store
	echo    = "/test.Echo/Call"
	target  = "replicated://127.0.0.1:2379/greeter"
)

// cluster is a scriptable fake group. Its replicas implement the server side of the protocol, but
// run no service. By default the primary orders every call and echoes its request.
type cluster struct {
	t    testing.TB
	conn *grpc.ClientConn
	mon  transport.Monitor

	mu           sync.Mutex
	replicas     map[string]*replica // by address
	primary      string
	epoch        uint64
	first        uint64
	order        uint64
	stable       uint64
	number       uint64
	required     []string
	level        pb.Level
	protocol     uint32            // active version; 0 if unspecified
	nextProtocol uint32            // active version from the next epoch on
	sessions     map[string]uint64 // by nonce
	ordered      map[uint64]uint64 // seqNum to orderNum
	calls        []*request
	// noRecording is for benchmarks: nothing is recorded, and entries become stable automatically.
	noRecording bool
	// noAcks disables the acknowledgement of frames.
	noAcks bool
	// ignoreClose keeps a stream open after the client has half-closed it.
	ignoreClose bool
	serving     chan struct{} // closed when the current primary starts serving

	// answer overrides the response to a call. It returns nil to use the default.
	answer func(*request) *answer
	// hello overrides the response to a Hello. It returns false to send the default Welcome.
	hello func(*stream, *pb.Hello) bool

	now      election.State // the store's current state
	watchers []chan election.State
}

type replica struct {
	pb.UnimplementedConnectionServer

	c       *cluster
	member  election.Member
	addr    string
	lis     *bufconn.Listener
	srv     *grpc.Server
	streams []*stream
}

// request is a call as it arrived.
type request struct {
	replica *replica
	ctx     context.Context
	header  *pb.Header
	raw     string // the header's bytes
	method  string
	payload []byte
	at      time.Time
}

// answer is the scripted response to a call.
type answer struct {
	header *pb.Header // nil for no protocol header
	raw    string     // instead of header
	err    error
	delay  time.Duration

	trailersOnly bool // err is sent without a response header
}

type stream struct {
	replica *replica
	ctx     context.Context
	kill    context.CancelCauseFunc
	out     chan *pb.AttachResponse

	mu               sync.Mutex
	got              []*pb.AttachRequest
	closedGracefully bool // the client half-closed the stream
}

func newCluster(t testing.TB, names ...string) *cluster {
	c := &cluster{
		t: t, replicas: map[string]*replica{}, primary: names[0], epoch: 10, first: 1, number: 1,
		level:    pb.Level_LEVEL_REFLECTED,
		sessions: map[string]uint64{}, ordered: map[uint64]uint64{}, serving: make(chan struct{}),
	}
	close(c.serving)
	for i, name := range names {
		c.start(name, name+":1", uint64(i+1))
	}
	for _, name := range names[1:] {
		c.required = append(c.required, c.named(name).member.String())
	}
	c.list(names...)
	return c
}

// start serves a replica.
func (c *cluster) start(name, addr string, incarnation uint64) *replica {
	r := &replica{c: c, member: election.Member{Name: name, Incarnation: incarnation}, addr: addr,
		lis: bufconn.Listen(1 << 20), srv: grpc.NewServer()}
	pb.RegisterConnectionServer(r.srv, r)
	healthpb.RegisterHealthServer(r.srv, health.NewServer())
	r.srv.RegisterService(&grpc.ServiceDesc{
		ServiceName: "test.Echo", HandlerType: (*any)(nil),
		Methods: []grpc.MethodDesc{{MethodName: "Call", Handler: r.call}},
		Streams: []grpc.StreamDesc{{StreamName: "Half", ServerStreams: true, Handler: r.crashBeforeTrailer},
			{StreamName: "Many", ServerStreams: true, Handler: func(any, grpc.ServerStream) error {
				panic("unreachable")
			}}},
	}, nil)
	c.mu.Lock()
	c.replicas[addr] = r
	c.mu.Unlock()
	go func() { _ = r.srv.Serve(r.lis) }()
	return r
}

func (c *cluster) named(name string) *replica {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range c.replicas {
		if r.member.Name == name {
			return r
		}
	}
	c.t.Fatalf("no replica %s", name)
	return nil
}

// set changes the cluster's script while it runs.
func (c *cluster) set(change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change()
}

// list registers the named replicas as in-sync. The store's primary is a placeholder, because
// clients learn the primary from their streams.
func (c *cluster) list(names ...string) {
	primary := election.Member{Name: "primary", Incarnation: 1}
	view := election.State{Group: election.Group{ID: groupID, ClientProtocol: wire.ClientProtocol()}, Primary: primary,
		Epoch:  1,
		InSync: []election.Member{primary}}
	for _, name := range names {
		r := c.named(name)
		view.Replicas = append(view.Replicas, election.Replica{Member: r.member, Addr: r.addr})
		view.InSync = append(view.InSync, r.member)
	}
	view.Revision = c.now.Revision + 1
	view.InSyncRevision = view.Revision
	c.publish(view)
}

// publish sets the store's state and notifies its watchers.
func (c *cluster) publish(view election.State) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.now = view
	for _, w := range c.watchers {
		w <- view
	}
}

// store adapts the cluster to election.Election.
type store struct {
	election.Election
	c    *cluster
	away bool
}

func (s store) Read(context.Context) (election.State, error) {
	s.c.mu.Lock()
	defer s.c.mu.Unlock()
	return s.c.now, nil
}

func (s store) Watch(ctx context.Context) <-chan election.State {
	ch := make(chan election.State, 100)
	out := make(chan election.State)
	if !s.away {
		s.c.mu.Lock()
		if s.c.now.Revision > 0 {
			ch <- s.c.now
		}
		s.c.watchers = append(s.c.watchers, ch)
		s.c.mu.Unlock()
	}
	go func() {
		defer close(out)
		for {
			select {
			case v := <-ch:
				select {
				case out <- v:
				case <-ctx.Done():
					return
				}
			case <-ctx.Done():
				return
			}
		}
	}()
	return out
}

// options returns the common client options, followed by opts.
func (c *cluster) options(opts ...transport.Option) []transport.Option {
	return append([]transport.Option{
		transport.WithStore(fakestore.Of(store{c: c})),
		transport.WithClock(clock.Monotonic()),
		transport.WithMonitor(&c.mon),
	}, opts...)
}

func (c *cluster) dialer() grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		c.mu.Lock()
		r := c.replicas[addr]
		c.mu.Unlock()
		if r == nil {
			return nil, io.EOF
		}
		conn, err := r.lis.DialContext(ctx)
		return fakeSocket{conn, c}, err
	})
}

// A fakeSocket reports missing acknowledgements as a kernel reports lost packets.
type fakeSocket struct {
	net.Conn
	c *cluster
}

func (s fakeSocket) HostAnswers() bool { return !s.c.noAcks }

// dial connects a client, which is closed with the test.
func (c *cluster) dial(opts ...transport.Option) *grpc.ClientConn {
	return c.dialWith(nil, opts...)
}

func (c *cluster) dialWith(more []grpc.DialOption, opts ...transport.Option) *grpc.ClientConn {
	all := append(transport.DialOptions(c.options(opts...)...), c.dialer(),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	conn, err := grpc.NewClient(target, append(all, more...)...)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() {
		_ = conn.Close()
		c.stop()
	})
	c.conn = conn
	return conn
}

func (c *cluster) stop() {
	c.mu.Lock()
	all := c.replicas
	c.replicas = nil
	c.mu.Unlock()
	for _, r := range all {
		r.srv.Stop()
		_ = r.lis.Close()
	}
}

// crash kills a replica.
func (c *cluster) crash(name string) {
	r := c.named(name)
	c.mu.Lock()
	delete(c.replicas, r.addr)
	c.mu.Unlock()
	r.srv.Stop()
	_ = r.lis.Close()
}

// elect starts a new epoch at orderNum first with the named primary, and announces it on all
// streams.
func (c *cluster) elect(name string, first uint64) {
	c.mu.Lock()
	c.primary = name
	c.epoch += 10
	c.first = first
	c.number = 1
	c.protocol = c.nextProtocol
	c.order = first - 1
	c.required = nil
	c.serving = make(chan struct{})
	c.mu.Unlock()
	c.broadcast(&pb.AttachResponse{NewEpoch: c.newEpoch()})
}

// startServing completes the takeover and sends EpochStart on all streams.
func (c *cluster) startServing() {
	c.mu.Lock()
	msg := &pb.AttachResponse{EpochStart: c.epochStart(), RequiredSet: c.requiredSet()}
	select {
	case <-c.serving:
	default:
		close(c.serving)
	}
	c.mu.Unlock()
	c.broadcast(msg)
}

// broadcast sends msg on every stream.
func (c *cluster) broadcast(msg *pb.AttachResponse) {
	for _, s := range c.streams() {
		s.send(msg)
	}
}

func (c *cluster) streams() []*stream {
	synctest.Wait()
	c.mu.Lock()
	defer c.mu.Unlock()
	var all []*stream
	for _, r := range c.replicas {
		all = append(all, r.streams...)
	}
	return all
}

// stream returns the open stream to a replica, and fails the test unless there is exactly one.
func (c *cluster) stream(name string) *stream {
	c.t.Helper()
	synctest.Wait()
	r := c.named(name)
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(r.streams) != 1 {
		c.t.Fatalf("got %d streams to %s, want 1", len(r.streams), name)
	}
	return r.streams[0]
}

func (c *cluster) newEpoch() *pb.NewEpoch {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.newEpochLocked()
}

func (c *cluster) newEpochLocked() *pb.NewEpoch {
	for _, r := range c.replicas {
		if r.member.Name == c.primary {
			return &pb.NewEpoch{Epoch: c.epoch, Primary: r.member.Name, Incarnation: r.member.Incarnation,
				InSyncRevision: newest}
		}
	}
	return &pb.NewEpoch{Epoch: c.epoch, Primary: c.primary, Incarnation: 1, InSyncRevision: newest}
}

func (c *cluster) epochStart() *pb.EpochStart {
	return &pb.EpochStart{Epoch: c.epoch, FirstOrderNum: c.first, Stable: c.stable, ClientProtocol: c.protocol}
}

func (c *cluster) requiredSet() *pb.RequiredSet {
	return &pb.RequiredSet{Epoch: c.epoch, Number: c.number, Replicas: c.required}
}

func (s *stream) send(msg *pb.AttachResponse) {
	select {
	case s.out <- msg:
	case <-s.ctx.Done():
	}
}

// sent returns the client's messages after the Hello.
func (s *stream) sent() []*pb.AttachRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.got)
}

// frames returns the received frames, with chunks reassembled.
func (s *stream) frames() []*pb.Frame {
	var all []*pb.Frame
	var a wire.Assembler
	for _, msg := range s.sent() {
		for _, f := range msg.Frames {
			whole, err := a.Add(proto.CloneOf(f))
			if err != nil {
				s.replica.c.t.Error(err)
			}
			if whole != nil {
				all = append(all, whole)
			}
		}
	}
	return all
}

func (r *replica) Attach(srv pb.Connection_AttachServer) error {
	if err := srv.SendHeader(nil); err != nil {
		return err
	}
	first, err := srv.Recv()
	if err != nil {
		return err
	}
	ctx, kill := context.WithCancelCause(srv.Context())
	s := &stream{replica: r, ctx: ctx, kill: kill, out: make(chan *pb.AttachResponse, 100)}
	defer kill(nil)
	c := r.c
	c.mu.Lock()
	r.streams = append(r.streams, s)
	hello := c.hello
	c.mu.Unlock()
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		r.streams = slices.DeleteFunc(r.streams, func(o *stream) bool { return o == s })
	}()
	if hello == nil || !hello(s, first.Hello) {
		s.send(&pb.AttachResponse{Welcome: r.welcome(first.Hello)})
	}
	go func() {
		for {
			msg, err := srv.Recv()
			if err != nil {
				s.mu.Lock()
				s.closedGracefully = errors.Is(err, io.EOF)
				s.mu.Unlock()
				if !s.closedGracefully || !c.ignoreClose {
					kill(err)
				}
				return
			}
			if msg.Ping {
				s.send(&pb.AttachResponse{Pong: true})
				msg.Ping = false
			}
			if c.noRecording || proto.Size(msg) == 0 {
				continue
			}
			s.mu.Lock()
			s.got = append(s.got, msg)
			s.mu.Unlock()
			if n := len(msg.Frames); !c.noAcks && n > 0 && msg.Frames[n-1].RemainingBytes == 0 {
				s.send(&pb.AttachResponse{FramesUpTo: msg.Frames[n-1].SeqNum})
			}
		}
	}()
	for {
		select {
		case msg := <-s.out:
			if err := srv.Send(msg); err != nil {
				return err
			}
		case <-ctx.Done():
			if reason := new(refusal); errors.As(context.Cause(ctx), &reason) {
				srv.SetTrailer(metadata.Pairs(wire.HeaderKey, (&wire.Header{RejectReason: reason.why}).MetadataValue()))
				return reason.error
			}
			if _, ok := status.FromError(context.Cause(ctx)); ok {
				return context.Cause(ctx)
			}
			return status.Error(codes.Unavailable, "the stream was killed")
		}
	}
}

// refusal is an error that ends a stream with a reject reason in the trailer.
type refusal struct {
	error
	why pb.RejectReason
}

// welcome returns the Welcome for hello, opening a session if necessary.
func (r *replica) welcome(hello *pb.Hello) *pb.Welcome {
	c := r.c
	c.mu.Lock()
	defer c.mu.Unlock()
	number, ok := c.sessions[string(hello.Nonce)]
	if !ok {
		c.order++
		number = c.order
		c.stable = c.order
		c.sessions[string(hello.Nonce)] = number
	}
	return &pb.Welcome{
		ClientProtocol: wire.ClientProtocol(), Session: number, Token: tokenOf(number), Group: groupID,
		Replica: r.member.Name, Incarnation: r.member.Incarnation, Level: c.level,
		Primary: c.newEpochLocked(), EpochStart: c.epochStart(), RequiredSet: c.requiredSet(),
	}
}

// tokenOf returns the token that a session's requests must carry.
func tokenOf(session uint64) uint64 { return 0x70c3e0000000 + session }

func (r *replica) call(_ any, ctx context.Context, dec func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
	raw := new(emptypb.Empty) // preserves the request's bytes as unknown fields
	if err := dec(raw); err != nil {
		return nil, err
	}
	q := &request{replica: r, at: time.Now(), ctx: ctx, payload: raw.ProtoReflect().GetUnknown(), method: echo}
	if values := metadata.ValueFromIncomingContext(ctx, wire.HeaderKey); len(values) > 0 {
		q.raw = values[0]
	}
	if q.raw != "" {
		q.header = new(pb.Header)
		if err := proto.Unmarshal([]byte(q.raw), q.header); err != nil {
			return nil, status.Error(codes.InvalidArgument, err.Error())
		}
	}
	r.c.mu.Lock()
	if !r.c.noRecording {
		r.c.calls = append(r.c.calls, q)
	}
	script := r.c.answer
	r.c.mu.Unlock()
	var a *answer
	if script != nil {
		a = script(q)
	}
	if a == nil {
		a = r.defaultAnswer(q)
	}
	if a.delay > 0 {
		select {
		case <-time.After(a.delay):
		case <-ctx.Done():
		}
	}
	value := a.raw
	if value == "" && a.header != nil {
		b, err := proto.Marshal(a.header)
		if err != nil {
			return nil, err
		}
		value = string(b)
	}
	if value != "" {
		_ = grpc.SetTrailer(ctx, metadata.Pairs(wire.HeaderKey, value))
	}
	if !a.trailersOnly {
		_ = grpc.SetHeader(ctx, metadata.Pairs("from", r.member.Name))
	}
	if a.err != nil {
		return nil, a.err
	}
	req := new(wrapperspb.StringValue)
	_ = proto.Unmarshal(q.payload, req) // some tests send another message type
	b, err := proto.Marshal(wrapperspb.String(req.Value + " from " + r.member.Name))
	reply := new(emptypb.Empty)
	reply.ProtoReflect().SetUnknown(b)
	return reply, err
}

// defaultAnswer orders the call, deduplicating retries, if this replica is the primary.
func (r *replica) defaultAnswer(q *request) *answer {
	c := r.c
	c.mu.Lock()
	gate := c.serving
	c.mu.Unlock()
	select {
	case <-gate:
	case <-q.ctx.Done():
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if r.member.Name != c.primary || q.header.DestEpoch != c.epoch {
		return &answer{header: &pb.Header{SourceEpoch: c.epoch,
			RejectReason: pb.RejectReason_REJECT_REASON_NOT_PRIMARY},
			err: status.Error(codes.Unavailable, "not the primary")}
	}
	if q.header.Token != tokenOf(q.header.Session) {
		return &answer{header: &pb.Header{SourceEpoch: c.epoch},
			err: status.Error(codes.PermissionDenied, "not the session's token")}
	}
	k, ok := c.ordered[q.header.SeqNum]
	if !ok {
		c.order++
		k = c.order
		if c.noRecording {
			c.stable = k - min(k-1, 32)
		} else {
			c.ordered[q.header.SeqNum] = k
		}
	}
	return &answer{header: c.header(q, k)}
}

// header returns the reply header for orderNum k, with the order entries that the client is
// missing.
func (c *cluster) header(q *request, k uint64) *pb.Header {
	h := &pb.Header{SourceEpoch: c.epoch, FirstOrderNum: c.first, OrderNum: k, Stable: c.stable, RequiredSet: c.number,
		LeaseRemainingUs: 1e6}
	if above := max(q.header.HeldUpTo, c.stable); above < k {
		h.SourceOrderInfo = []*pb.Run{c.run(above+1, k)}
	}
	return h
}

func (c *cluster) run(first, last uint64) *pb.Run {
	return &pb.Run{Epoch: c.epoch, EpochFirst: c.first, First: first, Count: uint32(last - first + 1),
		Sealed: []byte("sealed")}
}

// defaultAnswer lets a script start from the unscripted response.
func defaultAnswer(q *request) *answer { return q.replica.defaultAnswer(q) }

// received returns the calls that have arrived.
func (c *cluster) received() []*request {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.calls)
}

func callEcho(ctx context.Context, conn *grpc.ClientConn, text string, opts ...grpc.CallOption) (string, error) {
	reply := new(wrapperspb.StringValue)
	err := conn.Invoke(ctx, echo, wrapperspb.String(text), reply, opts...)
	return reply.Value, err
}

// result is the outcome of callEchoAsync.
type result struct {
	reply string
	err   error
	took  time.Duration
}

func callEchoAsync(ctx context.Context, conn *grpc.ClientConn, text string, opts ...grpc.CallOption) <-chan result {
	ch := make(chan result, 1)
	start := time.Now()
	go func() {
		reply, err := callEcho(ctx, conn, text, opts...)
		ch <- result{reply, err, time.Since(start)}
	}()
	return ch
}

// runInFakeTime runs f under synctest, with a one-minute deadline.
func runInFakeTime(t *testing.T, f func(t *testing.T, ctx context.Context)) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		f(t, ctx)
	})
}
