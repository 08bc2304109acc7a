package server

import (
	"context"
	"errors"
	"io"
	"sync/atomic"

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

// reading is the handler's end of a read-only streaming call (S17). The primary alone runs the
// handler, in the RPC's goroutine, beside the turns, and in any Go style. Each message that it
// sends leaves as the reply of a read-only method does.
type readOnlyStream struct {
	grpc.ServerStream // of the server's interceptors
	c                 *serverStream
	ctx               context.Context
	turn              *turn.Turn
	ended             bool        // nothing more will be received
	headerSent        atomic.Bool // the header metadata was sent
}

// reads serves a read-only streaming call.
func (c *serverStream) serveReadOnly() error {
	ctx, cancel := context.WithCancelCause(c.ServerStream.Context())
	defer cancel(nil)
	stop := context.AfterFunc(c.member.Ctx, func() { cancel(member.ErrNotPrimary) })
	defer stop()
	r := &readOnlyStream{ServerStream: c.chain, c: c}
	r.turn = turn.NewStreamingRead(c.method.Name, r)
	r.ctx = executor.WithCaller(r.turn.ReadContext(ctx), c.server.config.callerMetadata(ctx))
	select {
	case err := <-c.server.app.ServeReadStream(c.method, r.turn, r):
		if c.lock(ctx) != nil {
			return context.Cause(ctx)
		}
		if err := r.flushHeader(false); err != nil {
			return err
		}
		return c.sendEnd(ctx,
			&executor.Output{Number: c.sent + 1, Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_END, End: executor.FinalReply(c.method, r.turn, err)})
	case <-c.member.Ctx.Done(): // the handler may wait for a client that doesn't read, until the RPC ends
		return member.ErrNotPrimary
	}
}

// Context implements grpc.ServerStream. It ends as the RPC does, and when this replica doesn't lead
// any more.
func (r *readOnlyStream) Context() context.Context { return r.ctx }

// SetHeader implements grpc.ServerStream: gRPC's own header has left already.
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

// IsHeaded implements turn.Streaming.
func (r *readOnlyStream) HeaderSent() bool { return r.headerSent.Load() }

// heads sends the header metadata, unless it was sent; if there is none, only when that is asked
// for. It has no number: at another primary the call begins anew while no message has come. In
// sending.
func (r *readOnlyStream) flushHeader(asked bool) error {
	if r.headerSent.Swap(true) {
		return nil
	}
	header, _ := r.turn.Metadata()
	if !asked && len(header) == 0 {
		return nil
	}
	return r.c.send(r.ctx, &executor.Output{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_HEADER, Message: executor.HeaderBytes(header),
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
	o := executor.Output{Number: c.sent + 1, Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Message: message, Progress: c.reported}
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
	if err != nil {
		return err
	}
	return r.reportProgress()
}

// tells lets the caller send more, now and then.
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

// Last implements turn.Streaming.
func (r *readOnlyStream) LastDelivered(m proto.Message) bool {
	c := r.c
	c.resumes = true
	if c.header.Accepted == 0 || c.read() != nil {
		return false
	}
	if c.in.input.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN && c.read() != nil { // it brings no message, so nobody has received it
		return false
	}
	if c.in.input.Type != pb.StreamMessageType_STREAM_MESSAGE_TYPE_LAST {
		return false
	}
	return executor.Unmarshal(c.in.message, m) == nil
}

// ID implements turn.Streaming, as do the others here: they are for handlers that take turns.
func (*readOnlyStream) ID() uint64 { return 0 }

// Local does nothing.
func (*readOnlyStream) StreamState(proto.Message) bool { return false }

// Wait is refused.
func (*readOnlyStream) Wait(func() bool) error {
	return status.Error(codes.FailedPrecondition, "understudy: a read-only handler waits as any Go code does")
}

// Go runs f in a goroutine of its own.
func (*readOnlyStream) Go(f func()) (wait func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		f()
	}()
	return func() { <-done }
}
