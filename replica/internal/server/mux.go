package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// muxCarrier carries a unary call on its session's stream. Its steps in the interceptor chain are
// empty: sharers.take decodes a whole batch before the chain, and sharing.reply passes the reply to
// member.Attachment.Reply after it, which releases and queues the reply in one lock section.
type muxCarrier struct{}

func (muxCarrier) decode(context.Context, *call) error             { return nil }
func (muxCarrier) release(context.Context, *call) error            { return nil }
func (muxCarrier) encode(_ *call, trailer metadata.MD) metadata.MD { return trailer }

// learns keeps the server's chain of interceptors, which gRPC shows to an RPC's handler only: so a
// client's first call is an RPC.
func (s *Server) captureChain(chain grpc.UnaryServerInterceptor) {
	if s.config.Multiplexing && s.chain.Load() == nil && s.chain.CompareAndSwap(nil, &chain) {
		if m := s.member.Load(); m != nil {
			m.SendPeriodicUpdates(0, 1) // all sources, at once
		}
	}
}

// sharesWith says whether calls may share a source's stream. One whose metadata has what gRPC
// doesn't put there itself needs RPCs: that may be credentials, which are other ones tomorrow.
func (s *Server) canMultiplex(ctx context.Context) bool {
	if !s.config.Multiplexing {
		return false
	}
	md, _ := metadata.FromIncomingContext(ctx)
	for k := range md {
		if !strings.HasPrefix(k, ":") && !slices.Contains(standardMetadataKeys, k) {
			s.log.Info("a client's calls don't share its stream: its metadata has a key that RPCs may need", "key", k)
			return false
		}
	}
	return true
}

var standardMetadataKeys = []string{"content-type", "user-agent", "te", "grpc-accept-encoding", wire.HeaderKey}

// sharers are the calls that share one stream, and the goroutines that serve them: these are kept
// from one call to the next, with the stacks that they have grown.
type muxServer struct {
	server *Server
	ctx    context.Context // the stream's, with the metadata that all calls have
	stream *member.ClientStream

	next chan *muxCall

	mu   sync.Mutex // guards what follows
	open map[orderstate.SeqNum]*muxCall
	idle int
}

// maxIdle is how many goroutines of a stream's may wait for another call.
const maxIdle = 64

func newMuxServer(ctx context.Context, s *Server, a *member.ClientStream) *muxServer {
	return &muxServer{server: s, ctx: ctx, stream: a, next: make(chan *muxCall), open: map[orderstate.SeqNum]*muxCall{}}
}

// take begins the calls that a message of the source has brought, and ends those whose callers have
// gone.
func (s *muxServer) dispatch(req *pb.AttachRequest) error {
	for _, q := range req.GetCancelled() {
		s.mu.Lock()
		c := s.open[orderstate.SeqNum(q)]
		s.mu.Unlock()
		if c != nil {
			c.finish()
		}
	}
	if req.GetCallEpoch() == 0 {
		return nil
	}
	if s.stream.CanMultiplex == nil || !s.stream.CanMultiplex() {
		return errMuxDisabled
	}
	perCall := req.GetMetadata() // of those calls that have some, in their order
	for _, f := range req.GetFrames() {
		parent := s.ctx
		if len(perCall) > 0 && perCall[0].GetSeqNum() == f.GetSeqNum() {
			all, _ := metadata.FromIncomingContext(s.ctx)
			parent = metadata.NewIncomingContext(s.ctx, metadata.Join(all, wire.MetadataFromProto(perCall[0].GetEntries())))
			perCall = perCall[1:]
		}
		c := &muxCall{mux: s, frame: f, parent: parent}
		c.header = wire.Header{
			Session: orderstate.Session(f.GetSession()), SeqNum: orderstate.SeqNum(f.GetSeqNum()),
			Outstanding: orderstate.SeqNum(f.GetOutstanding()), Level: f.GetLevel(), Token: s.stream.Token(),
			DestEpoch: orderstate.Epoch(req.GetCallEpoch()), HeldUpTo: orderstate.OrderNum(req.GetHeldUpTo()),
			Relay: f.GetRelay(), After: wire.Distance(f.GetAfter()),
		}
		if f.GetTimeoutUs() > 0 {
			c.deadline = time.Now().Add(time.Duration(min(f.GetTimeoutUs(), maxTimeoutUs)) * time.Microsecond)
		}
		if err := s.begin(c); err != nil {
			return err
		}
	}
	return nil
}

const maxTimeoutUs = uint64(time.Hour * 24 * 365 / time.Microsecond)

var errMuxDisabled = errors.New("calls come on a stream on which this replica takes none")

// begin lets a goroutine serve the call.
func (s *muxServer) begin(c *muxCall) error {
	s.mu.Lock()
	if s.open[c.header.SeqNum] != nil {
		s.mu.Unlock()
		return fmt.Errorf("call %d comes twice on the stream", c.header.SeqNum)
	}
	if len(s.open) >= member.MaxRPCsPerSession { // some whose callers have gone are here still: an RPC goes on
		s.mu.Unlock()
		s.stream.Reply(s.ctx, new(member.Request), &pb.Reply{SeqNum: c.SeqNum(), FetchByRpc: true}, false)
		return nil
	}
	s.open[c.header.SeqNum] = c
	idles := s.idle > 0
	if idles {
		s.idle--
	}
	s.mu.Unlock()
	if !idles {
		go s.work(c)
		return nil
	}
	select {
	case s.next <- c:
	case <-s.ctx.Done():
	}
	return nil
}

// work serves one call after the other, until the stream ends, or enough others wait for calls.
func (s *muxServer) work(c *muxCall) {
	for {
		c.serve()
		s.mu.Lock()
		stays := s.idle < maxIdle
		if stays {
			s.idle++
		}
		s.mu.Unlock()
		if !stays {
			return
		}
		select {
		case c = <-s.next:
		case <-s.ctx.Done():
			return
		}
	}
}

// sharing is a call that shares its session's stream. It is also the call's context, and the
// grpc.ServerTransportStream on which metadata is set.
type muxCall struct {
	call
	mux      *muxServer
	frame    *pb.Frame
	parent   context.Context // the stream's, with the call's metadata
	deadline time.Time       // zero: none
	began    time.Time       // to stats handlers

	mu            sync.Mutex // guards what follows
	cancelCtx     context.Context
	cancel        context.CancelFunc // of ends; both are nil until somebody waits for the call's end
	finished      bool               // the caller has
	head, trailer metadata.MD        // of the reply
}

// SeqNum returns the sequence number of the call in its session.
func (c *muxCall) SeqNum() uint64 { return c.frame.GetSeqNum() }

// Method implements grpc.ServerTransportStream.
func (c *muxCall) Method() string { return c.frame.GetMethod() }

// SetHeader implements grpc.ServerTransportStream.
func (c *muxCall) SetHeader(md metadata.MD) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.head = metadata.Join(c.head, md)
	return nil
}

// SendHeader implements grpc.ServerTransportStream: the header leaves with the reply.
func (c *muxCall) SendHeader(md metadata.MD) error { return c.SetHeader(md) }

// SetTrailer implements grpc.ServerTransportStream.
func (c *muxCall) SetTrailer(md metadata.MD) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.trailer = metadata.Join(c.trailer, md)
	return nil
}

// Deadline implements context.Context.
func (c *muxCall) Deadline() (time.Time, bool) { return c.deadline, !c.deadline.IsZero() }

// Done implements context.Context. Most calls end before anybody asks.
func (c *muxCall) Done() <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cancelCtx == nil {
		if c.deadline.IsZero() {
			c.cancelCtx, c.cancel = context.WithCancel(c.parent)
		} else {
			c.cancelCtx, c.cancel = context.WithDeadline(c.parent, c.deadline)
		}
		if c.finished {
			c.cancel()
		}
	}
	return c.cancelCtx.Done()
}

// Err implements context.Context.
func (c *muxCall) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.cancelCtx != nil:
		return c.cancelCtx.Err()
	case c.finished:
		return context.Canceled
	case !c.deadline.IsZero() && !time.Now().Before(c.deadline):
		return context.DeadlineExceeded
	}
	return c.parent.Err()
}

// Value implements context.Context.
func (c *muxCall) Value(key any) any {
	if key == (callKey{}) {
		return &c.call
	}
	c.mu.Lock()
	parent := c.cancelCtx // so that contexts made of this one end with it without a goroutine
	c.mu.Unlock()
	if parent == nil {
		parent = c.parent
	}
	return parent.Value(key)
}

// leaves is called when the caller has gone, or the call has been served.
func (c *muxCall) finish() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.finished = true; c.cancel != nil {
		c.cancel()
	}
}

// tell tells the stats handlers.
func (c *muxCall) emitStats(s stats.RPCStats) {
	for _, h := range c.mux.server.config.StatsHandlers {
		h.HandleRPC(c.parent, s)
	}
}

// comes tells the stats handlers of the call.
func (c *muxCall) emitBegin() {
	c.began = time.Now()
	for _, h := range c.mux.server.config.StatsHandlers {
		c.parent = h.TagRPC(c.parent, &stats.RPCTagInfo{FullMethodName: c.frame.GetMethod()})
	}
	md, _ := metadata.FromIncomingContext(c.parent)
	header := &stats.InHeader{FullMethod: c.frame.GetMethod(), Header: md}
	if p, ok := peer.FromContext(c.parent); ok {
		header.RemoteAddr, header.LocalAddr = p.Addr, p.LocalAddr
	}
	c.emitStats(header)
	c.emitStats(&stats.Begin{BeginTime: c.began})
	n := len(c.frame.GetMessage())
	c.emitStats(&stats.InPayload{Payload: c.frame.GetMessage(), Length: n, CompressedLength: n, WireLength: n,
		RecvTime: c.began})
}

// goes tells the stats handlers how the call has ended.
func (c *muxCall) emitEnd(r *pb.Reply, err error) {
	c.emitStats(&stats.OutHeader{FullMethod: c.frame.GetMethod(), Header: wire.MetadataFromProto(r.Header)})
	now := time.Now()
	if n := len(r.Message); err == nil {
		c.emitStats(&stats.OutPayload{Payload: r.Message, Length: n, CompressedLength: n, WireLength: n, SentTime: now})
	}
	c.emitStats(&stats.OutTrailer{Trailer: wire.MetadataFromProto(r.Trailer)})
	c.emitStats(&stats.End{BeginTime: c.began, EndTime: now, Error: err})
}

// serve serves the call as gRPC would: its method's handler, with the server's chain around it.
func (c *muxCall) serve() {
	if len(c.mux.server.config.StatsHandlers) > 0 {
		c.emitBegin()
	}
	var value any
	var err error
	returned := false
	defer func() { // user code may have ended the goroutine; if it panics, the process ends, as ever
		if !returned {
			err = executor.ErrExited(c.frame.GetMethod())
		}
		c.reply(value, err, !returned && c.req.IsOrdered())
	}()
	value, err = c.handle()
	returned = true
}

// maxOwnReply bounds what an interceptor may make of a reply: one message of a stream carries it.
const maxMuxReply = 2 << 20

func (c *muxCall) handle() (any, error) {
	m := c.mux.server.app.Method(c.frame.GetMethod())
	if m == nil || m.IsStreaming() {
		return nil, status.Errorf(codes.Unimplemented, "unknown method %s", c.frame.GetMethod())
	}
	c.carrier, c.invocation.Method, c.chain = muxCarrier{}, m, *c.mux.server.chain.Load()
	c.request = c.frame.GetMessage()
	return c.mux.server.serveUnary(grpc.NewContextWithServerTransportStream(c, c), &c.call)
}

// reply queues what the call has brought; or that it is in the log, where an RPC fetches it: what
// is large would hold up others. What an interceptor has made of a reply isn't in the log, though.
func (c *muxCall) reply(value any, err error, inLog bool) {
	c.finish()
	h := &c.replyHeader
	reply := &pb.Reply{SeqNum: c.SeqNum(), OrderNum: uint64(h.OrderNum), RejectReason: h.RejectReason,
		FromInterceptor: h.OrderNum == 0 && h.SourceEpoch == 0 && h.RejectReason == pb.RejectReason_REJECT_REASON_UNSPECIFIED}
	logged := false
	if err == nil {
		if raw, ok := value.(*wire.Raw); ok {
			reply.Message, logged = raw.Bytes, h.OrderNum > 0
		} else {
			reply.Message, err = executor.Marshal(value)
		}
	}
	if err != nil {
		reply.Message = nil
		reply.Status, _ = proto.Marshal(status.Convert(err).Proto())
	}
	c.mu.Lock()
	delete(c.head, wire.HeaderKey)
	delete(c.trailer, wire.HeaderKey)
	reply.Header, reply.Trailer = wire.MetadataToProto(c.head), wire.MetadataToProto(c.trailer)
	c.mu.Unlock()
	if len(c.mux.server.config.StatsHandlers) > 0 {
		c.emitEnd(reply, err)
	}
	switch size := proto.Size(reply); {
	case inLog || logged && size > wire.MaxInMessage:
		reply = &pb.Reply{SeqNum: reply.SeqNum, FetchByRpc: true}
	case size > maxMuxReply:
		reply.Message, reply.Header, reply.Trailer = nil, nil, nil
		reply.Status, _ = proto.Marshal(status.Convert(errMuxReplyTooLarge(size, maxMuxReply)).Proto())
	}
	c.mux.mu.Lock()
	delete(c.mux.open, c.header.SeqNum)
	c.mux.mu.Unlock()
	c.mux.stream.Reply(c.mux.ctx, &c.req, reply, logged)
}
