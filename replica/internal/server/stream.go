package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// interceptStream serves Connection without the rest of the chain, whose authentication knows
// nothing of it (AuthenticateSession does). Streaming calls of replicated services are carried,
// those of others go on as ever.
func (s *Server) interceptStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	if info.FullMethod == pb.Connection_Attach_FullMethodName {
		return s.Attach(
			&grpc.GenericServerStream[pb.AttachRequest, pb.AttachResponse]{ServerStream: ss})
	}
	if m := s.app.Method(info.FullMethod); m != nil {
		return s.handleStream(srv, ss, m, info, handler)
	}
	return handler(srv, ss)
}

// carriage is one gRPC stream that carries a streaming call between its source and the primary:
// from the call's beginning, or from a failover, until it breaks off, or the call ends. The handler
// never sees it: its own end is a machine.Stream, on every replica.
//
//	source ─► gRPC ─► RecvMsg ─► the server's interceptors ─► receive ─► a turn, with the handler
//	source ◄─ gRPC ◄─ SendMsg ◄─ the server's interceptors ◄─ flush ◄─── what it has said
//
// It is the grpc.ServerStream that the server's interceptors get. Two goroutines serve it: the
// RPC's own, which sends what other calls' turns have said, and ends it; and one that receives,
// takes the turns, and sends what they have said.
type serverStream struct {
	grpc.ServerStream // gRPC's own
	server            *Server
	m                 *member.Member // nil before the first incarnation
	method            *executor.Method
	header            wire.Header       // of the RPC's metadata
	chain             grpc.ServerStream // what the interceptors have made of this one; itself, if nothing
	member            *member.StreamingCall

	// Of who receives:
	in     streamInput
	closed bool // no message follows, but credits may

	resumes bool // the handler of a read-only call has asked for the last message
	endSent bool // how the call has ended is in the RPC's trailer

	recvErr chan error    // has room for one: what ends the RPC
	wake    chan struct{} // has room for one: there may be something to send
	inTurn  atomic.Bool   // of who receives, who sends then

	call     atomic.Pointer[executor.Stream] // nil: the call hasn't begun here
	sending  chan struct{}                   // has room for who sends, and owns what follows
	sent     uint64                          // outputs up to here
	reported executor.Progress
	out      streamOutput
}

// arrival is a message of the source's.
type streamInput struct {
	raw      wire.Raw
	header   wire.Header
	streamed wire.StreamFields // the header's
	input    wire.Input
	payload  []byte // what is ordered: the input, and the message's own bytes
	message  []byte // these alone
}

// saying is what is being sent through the interceptors.
type streamOutput struct {
	raw      wire.Raw
	header   wire.Header
	streamed wire.StreamFields // the header's
	typed    proto.Message     // as they see it
	message  []byte
}

type serverStreamKey struct{}

// carry serves a streaming call's RPC, as the first of the server's interceptors.
func (s *Server) handleStream(
	srv any, ss grpc.ServerStream, m *executor.Method, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	c := &serverStream{ServerStream: ss, method: m, server: s, m: s.member.Load(),
		header: wire.Header{StreamFields: new(wire.StreamFields)}, recvErr: make(chan error, 1),
		wake: make(chan struct{}, 1), sending: make(chan struct{}, 1)}
	info.IsClientStream, info.IsServerStream = m.ClientStreams, m.ServerStreams // Registrar has said both
	err := c.admit()
	if err == nil {
		defer c.member.Close()
		err = handler(srv, c)
	}
	return c.finish(err)
}

// begins reads the RPC's header, and waits until this replica may take it.
func (c *serverStream) admit() error {
	values := metadata.ValueFromIncomingContext(c.ServerStream.Context(), wire.HeaderKey)
	if len(values) == 0 {
		return errPlainClient(c.method.Name)
	}
	if err := c.header.FromMetadata(values); err != nil {
		return errHeader(err)
	}
	if err := wire.CheckRequest(&c.header); err != nil {
		return errHeader(err)
	}
	if (c.header.SeqNum == 0) != c.method.ReadOnly || c.header.Type != pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN {
		return errHeader(errors.New("a streaming call without its opening"))
	}
	if c.m == nil {
		return member.ErrNotPrimary
	}
	var err error
	if c.member, err = c.m.AdmitStream(c.ServerStream.Context(), &c.header); err != nil {
		return err
	}
	c.sent = c.header.Accepted
	return nil
}

// ends puts a header into the trailer, unless the call's own end is there.
func (c *serverStream) finish(err error) error {
	if c.endSent {
		// An interceptor may fail what has ended well: else the caller would miss a message.
		if h, code := &c.out.header, wire.StatusCode(uint32(status.Code(err))); h.Code == 0 && code != 0 {
			h.Code = code
			c.ServerStream.SetTrailer(metadata.Pairs(wire.HeaderKey, h.MetadataValue()))
		}
		return err
	}
	if err != nil && c.isOver() { // whoever leads now goes on with the call
		err = member.ErrNotPrimary
	}
	h := wire.Header{}
	if refused := new(member.RejectedError); errors.As(err, &refused) {
		h.RejectReason = refused.Reason
		err = refused.GRPCStatus().Err()
	}
	err = StatusOf(err)
	if h.Code = wire.StatusCode(uint32(status.Code(err))); c.m != nil {
		h.SourceEpoch = c.m.Reject(new(member.Request))
	}
	c.ServerStream.SetTrailer(metadata.Pairs(wire.HeaderKey, h.MetadataValue()))
	return err
}

// isOver says whether this replica doesn't lead any more, or its life has ended.
func (c *serverStream) isOver() bool {
	return c.member != nil && c.member.Ctx.Err() != nil || c.m != nil && c.m.Context().Err() != nil
}

// Context implements grpc.ServerStream.
func (c *serverStream) Context() context.Context {
	return context.WithValue(c.ServerStream.Context(), serverStreamKey{}, c)
}

// serveStream is what Registrar registers as a streaming method's handler: the interceptors' last
// link.
func serveStream(_ any, chain grpc.ServerStream) error {
	c, _ := chain.Context().Value(serverStreamKey{}).(*serverStream)
	if c == nil {
		return errMissingInterceptor("Stream")
	}
	c.chain = chain
	_ = c.ServerStream.SendHeader(nil) // the source learns at once that it is served; or an interceptor has sent it
	if c.method.ReadOnly {
		return c.serveReadOnly()
	}
	return c.serve()
}

// serve ends with the call, or with the stream.
func (c *serverStream) serve() (err error) {
	ctx, cancel := context.WithCancelCause(c.ServerStream.Context())
	defer cancel(nil)
	defer func() {
		if err != nil && !c.endSent && ctx.Err() != nil {
			err = context.Cause(ctx) // who waited says only that it was cancelled, which would end the call
		}
	}()
	stop := context.AfterFunc(c.member.Ctx, func() { cancel(member.ErrNotPrimary) })
	defer stop()
	defer func() {
		if st := c.call.Load(); st != nil {
			st.Detach(c)
		}
	}()
	c.attach()
	go c.recvLoop(ctx) // ends with the RPC, when this returns
	var later <-chan time.Time
	for {
		select {
		case <-c.wake:
		case <-later:
		case err := <-c.recvErr:
			return err
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if c.lock(ctx) != nil {
			return context.Cause(ctx)
		}
		end, unreported, err := c.flush(ctx, later != nil)
		if end != nil {
			err = c.sendEnd(ctx, end)
		}
		c.unlock()
		if end != nil || err != nil {
			return err
		}
		if later = nil; unreported {
			later = time.After(progressDelay)
		}
	}
}

// lock waits until nobody else sends. Who does may wait for a client that doesn't read, until the
// RPC ends: so the end of ctx ends this.
func (c *serverStream) lock(ctx context.Context) error {
	select {
	case c.sending <- struct{}{}:
		if ctx.Err() == nil {
			return nil
		}
		c.unlock()
	case <-ctx.Done():
	}
	return member.WaitError(ctx)
}

func (c *serverStream) unlock() { <-c.sending }

// attach makes this the stream on which the call says what it says, once the call has begun here.
func (c *serverStream) attach() bool {
	st := c.m.Executor.Stream(c.member.Call)
	if st == nil || st.Method != c.method {
		return false
	}
	before, ok := st.Attach(c, c.member.Number)
	if !ok {
		return false
	}
	c.call.Store(st)
	if before, ok := before.(*serverStream); ok && before != c {
		before.Wake() // it finds that it isn't asked any more
	}
	signal(c.wake)
	return true
}

// Wake implements machine.Sender.
func (c *serverStream) Wake() {
	if !c.inTurn.Load() {
		signal(c.wake)
	}
}

// receives takes what the source sends, until the stream ends. Interceptors run in it.
func (c *serverStream) recvLoop(ctx context.Context) {
	err := status.Errorf(codes.Internal, "understudy: an interceptor of the server's has ended the goroutine of %s",
		c.method.Name)
	defer func() {
		if p := recover(); p != nil {
			err = c.server.app.ReportPanic(p, c.method.Name)
		}
		c.recvErr <- err
	}()
	for {
		if err = c.receive(); err != nil {
			return
		}
		ended := false
		if ended, err = c.handleInput(ctx, &c.in); err != nil {
			return
		}
		if ended { // the interceptors return, and their streams aren't to be used any more
			<-ctx.Done()
			return
		}
	}
}

// takes gives an input its place, and the handler its turn, and sends what that has brought. It
// says true when the call has ended.
func (c *serverStream) handleInput(ctx context.Context, in *streamInput) (ended bool, err error) {
	if err := c.order(ctx, in); err != nil {
		return false, err
	}
	select {
	case c.sending <- struct{}{}:
	default: // who sends looks again
		signal(c.wake)
		return false, nil
	}
	end, unreported, err := c.flush(ctx, false)
	c.unlock()
	if err == nil && (end != nil || unreported) {
		signal(c.wake)
	}
	return end != nil, err
}

// receive gets the next input, through the interceptors if it is a message of the user's.
func (c *serverStream) receive() error {
	if c.closed || c.isUnwrapped() {
		return c.read()
	}
	err := c.chain.RecvMsg(c.method.NewRequest())
	if errors.Is(err, io.EOF) && c.closed {
		return nil
	}
	return err
}

// RecvMsg implements grpc.ServerStream, for interceptors, which see the user's messages only.
func (c *serverStream) RecvMsg(v any) error {
	for {
		if err := c.read(); err != nil {
			return err
		}
		switch part := c.in.input.Type; {
		case part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE:
			return io.EOF
		case part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN && !c.method.ClientStreams:
			return executor.Unmarshal(c.in.message, v)
		case c.method.ReadOnly: // nothing of it is ordered
			continue
		}
		if err := c.order(c.ServerStream.Context(), &c.in); err != nil {
			return err
		}
		signal(c.wake) // who receives goes on, and sends nothing
	}
}

// read reads an input from gRPC.
func (c *serverStream) read() error {
	in, raw := &c.in, &c.in.raw
	raw.Init(nil)
	in.header.StreamFields = &in.streamed
	raw.Header = &in.header
	if err := c.readRaw(raw); err != nil {
		return err
	}
	if raw.Malformed != nil {
		return errHeader(raw.Malformed)
	}
	if !raw.HasHeader {
		return errHeader(errors.New("a message of a streaming call has no header"))
	}
	in.payload = raw.Bytes
	if in.header.BodyFollows { // its own bytes come alone
		raw.Init(nil)
		if err := c.readRaw(raw); err != nil {
			return err
		}
		in.payload = append(in.payload, raw.Bytes...)
	}
	var err error
	if in.input, in.message, err = wire.ParseInput(in.payload); err != nil {
		return errHeader(err)
	}
	return c.check()
}

// readRaw reads a message. A source never half-closes the RPC: whatever it sends last is an input.
func (c *serverStream) readRaw(raw *wire.Raw) error {
	err := c.ServerStream.RecvMsg(raw)
	if errors.Is(err, io.EOF) {
		return errHeader(errors.New("the RPC of a streaming call was half-closed"))
	}
	return err
}

// check refuses an input that can't be of this call, and what would pass the interceptors by.
func (c *serverStream) check() error {
	in := &c.in
	part, stream := in.input.Type, in.input.Stream
	if part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN {
		stream = in.header.SeqNum
		if err := c.server.config.checkCaller(c.ServerStream.Context(), in.input.Caller); err != nil {
			return err
		}
	}
	closed := c.closed
	c.closed = closed || part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE || !c.method.ClientStreams
	switch {
	case c.method.ReadOnly:
		return nil
	case stream != c.member.Call.SeqNum || in.header.SeqNum == 0 || in.header.Outstanding == 0 ||
		in.header.Outstanding > in.header.SeqNum:
		return errHeader(fmt.Errorf("message %d of streaming call %d comes on the stream of call %d",
			in.header.SeqNum, stream, c.member.Call.SeqNum))
	case part != pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN && c.isOtherMethod(): // whose interceptors would not see it
		return errHeader(fmt.Errorf("streaming call %d is none of %s", stream, c.method.Name))
	case part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_LAST, closed && part != pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT:
		return errHeader(errUnexpectedMessage(stream, part))
	}
	return nil
}

// isOthers says whether the call that this is to carry is another method's.
func (c *serverStream) isOtherMethod() bool {
	if c.call.Load() != nil {
		return false
	}
	st := c.m.Executor.Stream(c.member.Call)
	return st != nil && st.Method != c.method
}

func errUnexpectedMessage(stream orderstate.SeqNum, part pb.StreamMessageType) error {
	return fmt.Errorf("streaming call %d has %v out of place, or after its last message", stream, part)
}

// isBare says whether no interceptor wants to see the messages.
func (c *serverStream) isUnwrapped() bool { return c.chain == grpc.ServerStream(c) }

// order gives an input its place, and the handler its turn. One that was ordered before has had
// both.
func (c *serverStream) order(ctx context.Context, in *streamInput) error {
	h := &in.header
	h.Session, h.Token, h.DestEpoch, h.Level = c.header.Session, c.header.Token, c.header.DestEpoch, c.header.Level
	if len(in.payload) > wire.MaxMessage {
		return errRequestTooLarge(len(in.payload))
	}
	r := member.Request{MidStream: in.input.Type != pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN}
	before, err := c.m.Admit(ctx, &r, h, len(in.payload))
	if err != nil {
		return err
	}
	c.member.SetHeldUpTo(h.HeldUpTo)
	if before == 0 {
		method := ""
		if !r.MidStream {
			method = c.method.Name
		}
		r.Message = c.m.Message(r.MessageID, r.AnsweredUpTo, method, in.payload)
		if err = c.member.CheckQuota(len(in.payload)); err == nil {
			err = c.deliver(ctx, &r)
		}
	}
	if (before > 0 || err != nil) && r.Drop() {
		return err // else a copy has had the turn
	}
	if in.input.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN && !c.attach() {
		if c.m.Executor.AwaitReply(ctx, r.MessageID, before) == nil || !c.attach() {
			return member.WaitError(ctx)
		}
	}
	return nil
}

// deliver lets the call's handler have its turn.
func (c *serverStream) deliver(ctx context.Context, r *member.Request) error {
	o, err := r.TakeTurn(ctx)
	if err != nil {
		return err
	}
	c.inTurn.Store(true)
	defer c.inTurn.Store(false)
	r.Deliver(c.method, o)
	return nil
}

// Progress is told by itself when so much has come since anything was told.
const (
	progressDelay  = 250 * time.Millisecond // or after this long
	progressInputs = 16
	progressBytes  = wire.Window / 4
)

// flush sends what the call has said and this stream hasn't carried. It returns the call's end,
// when that comes next, and whether the source is to be told how far the call has come, though not
// at once: late says that it is time. In sending.
func (c *serverStream) flush(ctx context.Context, late bool) (end *executor.Output, unreported bool, err error) {
	call := c.call.Load()
	if call == nil {
		return nil, false, nil
	}
	for {
		o, mine := call.Next(c, c.sent)
		switch {
		case !mine: // another stream carries the call
			return nil, false, member.ErrNotPrimary
		case o.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_END:
			last := o // o stays where it is
			return &last, false, nil
		case o.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS:
			inputs, bytes := o.Inputs-c.reported.Inputs, o.Bytes-c.reported.Bytes
			if inputs == 0 && bytes == 0 {
				return nil, false, nil
			}
			if !late && inputs < progressInputs && bytes < progressBytes {
				return nil, true, nil
			}
		}
		if err := c.send(ctx, &o); err != nil {
			return nil, false, err
		}
		c.sent, c.reported = max(c.sent, o.Number), o.Progress
		c.out = streamOutput{} // else an idle stream keeps its last message, and what was announced with it
	}
}

// leaves makes the header of an output, once that may leave. In sending.
func (c *serverStream) release(ctx context.Context, o *executor.Output) error {
	c.out.streamed = wire.StreamFields{Type: o.Type, Number: o.Number, Accepted: o.Inputs, Received: o.Received,
		Resumable: c.resumes}
	c.out.header = wire.Header{OrderNum: o.OrderNum, StreamFields: &c.out.streamed}
	return c.member.Release(ctx, &c.out.header, o.OtherSession)
}

// sends sends an output, through the interceptors if it is a message of the user's. In sending.
func (c *serverStream) send(ctx context.Context, o *executor.Output) error {
	if err := c.release(ctx, o); err != nil {
		return err
	}
	out := &c.out
	out.message, out.typed = o.Message, nil
	if o.Type != pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE || c.isUnwrapped() {
		return c.write()
	}
	out.typed = c.method.NewReply()
	if err := proto.Unmarshal(o.Message, out.typed); err != nil {
		return status.Errorf(codes.Internal, "understudy: a message of %s can't be unmarshalled", c.method.Name)
	}
	return c.chain.SendMsg(out.typed)
}

// SendMsg implements grpc.ServerStream, for interceptors. What they don't replace isn't marshalled
// again.
func (c *serverStream) SendMsg(v any) error {
	if m, ok := v.(proto.Message); !ok || m != c.out.typed {
		var err error
		if c.out.message, err = executor.Marshal(v); err != nil {
			return err
		}
	}
	return c.write()
}

// write sends an output by gRPC. A large one goes alone, after its header, so that limits of sizes
// mean what they say.
func (c *serverStream) write() error {
	h, message, raw := &c.out.header, c.out.message, &c.out.raw
	h.BodyFollows = len(message) > 0 && (len(message) > wire.MaxInMessage || c.header.BodyFollows)
	if !h.BodyFollows {
		raw.Init(message)
		raw.Header = h
		return c.ServerStream.SendMsg(raw)
	}
	raw.Init(nil)
	raw.Header = h
	if err := c.ServerStream.SendMsg(raw); err != nil {
		return err
	}
	raw.Init(message)
	return c.ServerStream.SendMsg(raw)
}

// says says how the call has ended: by the RPC's own end, whose trailer has the header. In sending.
func (c *serverStream) sendEnd(ctx context.Context, end *executor.Output) error {
	if err := c.release(ctx, end); err != nil {
		return err
	}
	c.endSent = true
	final, h := end.End, &c.out.header
	h.Code = wire.StatusCode(uint32(status.Code(final.Err())))
	c.ServerStream.SetTrailer(metadata.Join(final.Trailer, metadata.Pairs(wire.HeaderKey, h.MetadataValue())))
	return final.Err()
}

// signal rings a bell of capacity 1, unless it rings already.
func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
