package server

import (
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// readOnlyStream is the handler's end of a read-only streaming call. The handler runs only at the
// primary, concurrently with other handlers, and need not be deterministic. Each output is released
// like the reply of a read-only unary call.
type readOnlyStream struct {
	grpc.ServerStream // as wrapped by the interceptors
	unorderedStream
	c          *serverStream
	ctx        context.Context
	turn       *turn.Turn
	ended      bool // nothing more will be received
	headerSent atomic.Bool
}

// serveReadOnly runs the handler of a read-only streaming call.
func (c *serverStream) serveReadOnly(caller metadata.MD) error {
	ctx, cancel := context.WithCancelCause(c.ServerStream.Context())
	defer cancel(nil)
	stop := context.AfterFunc(c.member.Ctx, func() { cancel(member.ErrNotPrimary) })
	defer stop()
	if err := c.awaitReadIndex(ctx, false); err != nil {
		return err
	}
	r := &readOnlyStream{ServerStream: c.chain, c: c}
	r.turn = turn.NewStreamingRead(c.method.Name, r, c.m.GroupTime)
	intercepted, cancelHandler := context.WithCancelCause(c.chain.Context())
	context.AfterFunc(ctx, func() { cancelHandler(context.Cause(ctx)) })
	r.ctx = executor.WithCaller(r.turn.ReadContext(intercepted), caller)
	select {
	case err := <-c.server.app.ServeReadStream(c.method, r.turn, r, c.member.Account()):
		if c.lock(ctx) != nil {
			return context.Cause(ctx)
		}
		if err := r.flushHeader(false); err != nil {
			return err
		}
		return c.sendEnd(ctx,
			&executor.Output{Number: c.sent + 1, Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_END,
				End: executor.FinalReply(c.method, r.turn, err)})
	case <-c.member.Ctx.Done(): // the handler may be blocked by a client that is not reading
		return member.ErrNotPrimary
	}
}

// Context implements grpc.ServerStream. The context ends with the RPC or with the primary role.
func (r *readOnlyStream) Context() context.Context { return r.ctx }

// SetHeader implements grpc.ServerStream. It buffers md, because gRPC's header is already sent.
func (r *readOnlyStream) SetHeader(md metadata.MD) error { return r.turn.SetHeader(md) }

// SetTrailer implements grpc.ServerStream.
func (r *readOnlyStream) SetTrailer(md metadata.MD) { _ = r.turn.SetTrailer(md) }

// SendHeader implements grpc.ServerStream.
func (r *readOnlyStream) SendHeader(md metadata.MD) error {
	if err := r.turn.SetHeader(md); err != nil {
		return err
	}
	if err := r.c.lock(r.ctx); err != nil {
		return err
	}
	defer r.c.unlock()
	return r.flushHeader(true)
}

// HeaderSent implements turn.Streaming.
func (r *readOnlyStream) HeaderSent() bool { return r.headerSent.Load() }

// flushHeader sends the header metadata once; an empty header only if asked is set. The header has
// no output number, so the call can still restart after a failover. It requires the send lock.
func (r *readOnlyStream) flushHeader(asked bool) error {
	if r.headerSent.Swap(true) {
		return nil
	}
	header, _ := r.turn.Metadata()
	if !asked && len(header) == 0 {
		return nil
	}
	return r.c.send(r.ctx, &executor.Output{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_HEADER,
		Message:  executor.HeaderBytes(header),
		Progress: r.c.reported})
}

// SendMsg implements grpc.ServerStream.
func (r *readOnlyStream) SendMsg(v any) error {
	message, err := executor.Marshal(v)
	if err != nil {
		return err
	}
	c := r.c
	if err := c.lock(r.ctx); err != nil {
		return err
	}
	defer c.unlock()
	if err := r.flushHeader(false); err != nil {
		return err
	}
	o := executor.Output{Number: c.sent + 1, Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Message: message,
		Progress: c.reported}
	if err := c.send(r.ctx, &o); err != nil {
		return err
	}
	c.sent++
	return nil
}

// RecvMsg implements grpc.ServerStream.
func (r *readOnlyStream) RecvMsg(v any) error {
	if r.ended {
		return io.EOF
	}
	err := r.ServerStream.RecvMsg(v)
	r.ended = errors.Is(err, io.EOF) || err == nil && !r.c.method.ClientStreams
	if err == nil && !r.ended {
		err = r.c.awaitReadIndex(r.ctx, true)
	}
	if err != nil {
		return err
	}
	return r.reportProgress()
}

// reportProgress periodically extends the client's flow-control window.
func (r *readOnlyStream) reportProgress() error {
	c := r.c
	if !c.method.ClientStreams {
		return nil
	}
	if err := c.lock(r.ctx); err != nil {
		return err
	}
	defer c.unlock()
	n := c.in.input.Number
	p := executor.Progress{Inputs: n, Received: n, Bytes: c.reported.Bytes + uint64(wire.WindowCost(len(c.in.message)))}
	if n-c.reported.Inputs < progressInputs && p.Bytes < progressBytes {
		c.reported.Bytes = p.Bytes
		return nil
	}
	p.Bytes = 0
	c.reported = p
	return c.send(r.ctx, &executor.Output{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_PROGRESS, Progress: p})
}

// LastDelivered implements turn.Streaming. It charges the message without checking the share,
// because after a rejection the handler would send the client's messages again.
func (r *readOnlyStream) LastDelivered(m proto.Message) bool {
	c := r.c
	c.resumes = true
	if c.header.Accepted == 0 || c.readInput() != nil {
		return false
	}
	if c.in.input.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN && c.readInput() != nil {
		return false // failed to read the input that follows the stream's empty opening message
	}
	if c.in.input.Type != pb.StreamMessageType_STREAM_MESSAGE_TYPE_LAST {
		return false
	}
	c.member.Charge(len(c.in.payload))
	c.charged += len(c.in.payload)
	return executor.Unmarshal(c.in.message, m) == nil
}

// unorderedStream has the methods of turn.Streaming that all read-only calls share.
type unorderedStream struct{}

// ID implements turn.Streaming. Read-only calls have no ID.
func (unorderedStream) ID() uint64 { return 0 }

// StreamState implements turn.Streaming. Read-only calls have no replicated state.
func (unorderedStream) StreamState(proto.Message) bool { return false }

// Wait implements turn.Streaming. It always fails.
func (unorderedStream) Wait(time.Duration, func() bool) error {
	return status.Error(codes.FailedPrecondition, "understudy: Wait is not available in a read-only handler")
}

// Go runs f in a goroutine of its own.
func (unorderedStream) Go(f func()) (wait func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		f()
	}()
	return func() { <-done }
}
