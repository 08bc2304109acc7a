package frontend

import (
	"cmp"
	"context"
	"errors"
	"io"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// streamInput is a message received from the client.
type streamInput struct {
	raw      wire.Raw
	header   wire.Header
	streamed wire.StreamFields // storage for the header's stream fields
	input    wire.Input
	payload  []byte // the bytes to order: the encoded input, then message
	message  []byte // the user's message
}

// maxEarlyInputs bounds serverStream.early. A client sends the opening message, or resends the few
// flow-control credits that were in flight.
const maxEarlyInputs = 16

// recvLoop processes the client's messages until the RPC ends. It runs interceptor code.
func (c *serverStream) recvLoop(ctx context.Context) {
	err := status.Errorf(codes.Internal, "understudy: a server interceptor called runtime.Goexit in %s",
		c.method.Name)
	defer func() {
		if p := recover(); p != nil {
			err = c.server.app.ReportPanic(p, c.method.Name)
		}
		c.recvErr <- err
	}()
	err = c.handleInputs(ctx)
}

// handleInputs orders and executes each input and sends its outputs, until the call or RPC ends.
func (c *serverStream) handleInputs(ctx context.Context) error {
	for _, in := range c.early {
		if err := c.order(ctx, in); err != nil {
			return err
		}
	}
	for {
		err := c.receive()
		if err == nil {
			err = c.order(ctx, &c.in)
		}
		if err != nil {
			c.flushBeforeError(ctx)
			return err
		}

		if len(c.in.payload) > wire.MaxInMessage { // the acknowledgement frees the client's retry buffer
			c.reportDue.Store(true)
		}
		if err := c.flushReady(ctx); err != nil {
			return err
		}

		if c.call.Load().HasEnded() { // the interceptors are about to return, so their streams must not be used
			signal(c.wake)
			<-ctx.Done()
			return nil
		}
	}
}

// receive reads the client's next message on an ordered stream into c.in, for the caller to order.
// If the user's interceptors have wrapped the stream, it reads through their wrappers (c.chain), so
// that they can check each request.
func (c *serverStream) receive() error {
	// No request can follow CloseSend (c.closed), or the only request of a resumed server-streaming
	// call (c.replayed). Only flow control messages arrive then, which bypass the interceptors. But
	// if an interceptor has read a request before calling its handler (c.peeked), its wrapper still
	// holds that request, and must return it now.
	expectsMessage := !c.closed && !c.replayed
	needsInterceptors := expectsMessage || c.peeked
	if !needsInterceptors || c.isUnwrapped() {
		return c.read()
	}

	c.peeked = false
	req := c.method.NewRequest()
	err := c.chain.RecvMsg(req)
	if errors.Is(err, io.EOF) && c.closed { // c.in is the client's CloseSend, which is ordered too
		return nil
	}

	// Replicas execute the client's bytes, so they would silently ignore an interceptor's change.
	if err == nil && !isUnchanged(req, c.in.message) {
		return errInterceptorChanged(c.method.Name)
	}
	return err
}

// RecvMsg implements grpc.ServerStream for the user's interceptors at the primary; the handler has
// another stream. The client sends both the application's requests and protocol messages, such as
// flow control credits. RecvMsg returns only the former.
func (c *serverStream) RecvMsg(v any) error {
	err := c.recvRequest(v)

	// Save an error that asks the client to retry, because an interceptor's wrapper may mask it.
	c.rejection.recordIfAny(err)
	return err
}

// recvRequest reads the application's next request into v.
func (c *serverStream) recvRequest(v any) error {
	if c.method.ReadOnly { // its requests are not logged, and come from a queue
		return c.recvReadOnly(v)
	}

	// A resumed server-streaming call has received its only request on an earlier RPC. The
	// interceptors of this RPC must check it too, so give them the stored copy.
	if c.resumed != nil && !c.method.ClientStreams && !c.replayed {
		c.replayed = true
		return executor.Unmarshal(c.resumed.Request(), v)
	}

	// Read until a request or the client's CloseSend arrives. handleInputs orders that one after
	// the interceptors have seen it. This loop orders the protocol messages itself.
	for {
		if err := c.read(); err != nil {
			return err
		}

		// c.chain is nil until all interceptors have admitted the RPC. Before that, one of them is
		// peeking at the first request, for example to authorize the call.
		c.peeked = c.chain == nil
		isRejected := wire.ParseRejection(c.in.message) != nil
		switch part := c.in.input.Type; {
		case isRejected && part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE && !c.peeked:
			// The message is an error in place of a request, such as one that an entry replica has
			// rejected. Order it, so that the handler's Recv returns that error.
		case part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE:
			return io.EOF
		case part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE,
			part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN && !c.method.ClientStreams:
			// Without client streaming, the opening carries the call's only request.
			return executor.UnmarshalInput(c.in.message, v)
		case c.chain == nil: // an interceptor reads ahead, and may still reject the RPC
			// Nothing may be ordered yet, so keep the protocol message for handleInputs. The limit
			// keeps an unauthorized client from filling the memory.
			if len(c.early) == maxEarlyInputs {
				return errHeader(errUnexpectedMessage(c.member.Call.SeqNum, part))
			}
			c.early = append(c.early, &streamInput{header: c.in.header, input: c.in.input, payload: c.in.payload})
			continue
		}

		if err := c.order(c.ServerStream.Context(), &c.in); err != nil {
			return err
		}
		signal(c.wake) // let the RPC's goroutine send what the handler has produced
	}
}

// read reads an input from gRPC, and admits it.
func (c *serverStream) read() error {
	c.member.Memory.FreeInputs()
	if err := c.readInput(); err != nil {
		return err
	}
	return c.chargeInput(&c.in.header, c.in.message)
}

// readInput reads an input from gRPC. It fails only if the RPC has ended or the input is invalid.
func (c *serverStream) readInput() error {
	in := &c.in
	raw := &c.in.raw

	// An idle stream must not retain its last message.
	in.payload = nil
	in.message = nil
	raw.Init(nil)
	in.header.StreamFields = &in.streamed
	raw.Header = &in.header
	if err := c.readRaw(raw); err != nil {
		return err
	}
	if raw.Malformed() != nil {
		return errHeader(raw.Malformed())
	}
	if !raw.HasHeader {
		return errHeader(errors.New("a message of a streaming call has no header"))
	}

	in.payload = raw.Bytes
	if in.header.BodyFollows { // the body follows as a separate gRPC message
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

// chargeInput charges what a message holds outside the log and the queues, before it is decoded. h
// identifies its input. The charge lasts until the next input or the end of the RPC. A read-only
// call has no log entry, so its encoded message counts too, unless the stream's fixed charge covers
// it.
func (c *serverStream) chargeInput(h *wire.Header, message []byte) error {
	size, err := c.server.expansion(c.method, message)
	if c.method.ReadOnly && len(message) > admission.Overhead/2 {
		size += len(message)
	}
	if err != nil || size == 0 {
		return err
	}
	if err := c.member.Memory.AdmitInput(size); err != nil {
		return c.member.RejectInput(h, err)
	}
	return nil
}

// readRaw reads one gRPC message. EOF is an error, because clients send CloseSend as an input.
func (c *serverStream) readRaw(raw *wire.Raw) error {
	err := c.ServerStream.RecvMsg(raw)
	if errors.Is(err, io.EOF) {
		return errHeader(errors.New(
			"the RPC of a streaming call was half-closed; clients must send CloseSend as a message"))
	}
	return err
}

// order adds an input to the log, and runs the handler's turn for it. It skips an input that the
// log has already, because a client resends its unacknowledged inputs on each new RPC. After the
// opening input, it routes the handler's outputs to this RPC.
func (c *serverStream) order(ctx context.Context, in *streamInput) error {
	// Complete the input's header with the fields that the client sends once for the whole RPC.
	h := &in.header
	h.Connection = cmp.Or(h.Connection, c.header.Connection)
	if err := c.server.config.checkConnection(h); err != nil {
		return err
	}
	h.Session = c.header.Session
	h.Token = c.header.Token
	h.DestEpoch = c.header.DestEpoch
	h.Level = c.header.Level
	h.NoShed = c.header.NoShed
	if len(in.payload) > wire.MaxMessage {
		return errRequestTooLarge(len(in.payload))
	}

	// orderedAt is the order number of an input that the client has resent, and 0 for a new one.
	r := member.Request{MidStream: in.input.Type != pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN}
	orderedAt, err := c.member.AdmitInput(ctx, &r, h, len(in.payload))
	if err != nil {
		// ErrAnswered means that the client has since reported this input as acknowledged. If the
		// call has indeed executed it, this is a late copy, which must not fail the RPC.
		if st := c.call.Load(); errors.Is(err, member.ErrAnswered) && st != nil && st.HasInput(in.input.Number) {
			return nil
		}
		return err
	}
	c.member.SetHeldUpTo(h.HeldUpTo) // the client has the order entries up to here

	isDuplicate := orderedAt > 0
	if !isDuplicate {
		method := "" // the log names it only in the opening
		if !r.MidStream {
			method = c.method.Name
		}
		r.Message = c.m.Message(r.MessageID, r.AnsweredUpTo, method, in.payload)
		err = c.deliver(ctx, &r, in)
	}

	// The input has not run here, so free its memory. Drop returns false if another RPC has ordered
	// the same input meanwhile. It then takes effect, and the error does not matter.
	if isDuplicate || err != nil {
		if dropped := r.Drop(); dropped && err != nil {
			return err
		}
	}

	// Only an opening has more to do, unless the call is attached to this RPC already.
	if r.MidStream || c.call.Load() != nil {
		return nil
	}

	// If another RPC has ordered the opening, its turn may not have run yet. Wait for that turn,
	// and try again.
	attached, err := c.attach()
	if err == nil && !attached && c.m.Executor.AwaitReply(ctx, r.MessageID, orderedAt) != nil {
		attached, err = c.attach()
	}
	if err == nil && !attached { // the wait was interrupted, the call is gone, or a newer RPC has it
		return member.WaitError(ctx)
	}
	return err
}

// deliver authorizes a new message of an ordered stream, appends it to the log, and lets the
// handler run until it blocks again.
func (c *serverStream) deliver(ctx context.Context, r *member.Request, in *streamInput) error {
	if err := c.authorize(&in.input); err != nil {
		return err
	}

	// A stream's input has no rank among the calls that wait for a change (0), no signed sender
	// that may exceed the state quota (FromAnyone), and no decoded unary call (nil). t is the
	// handler's turn, which holds its locks until EndTurn.
	t, err := r.PrepareAndOrder(ctx, 0, executor.FromAnyone, nil)
	if err != nil {
		return err
	}

	// While inTurn is set, the handler's outputs do not wake the goroutine that sends them, because
	// recvLoop flushes them itself afterwards.
	c.inTurn.Store(true)
	defer c.inTurn.Store(false)
	defer r.EndTurn(t) // even if the handler exits the goroutine
	t.Run()
	return nil
}
