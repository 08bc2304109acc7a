package transport

import (
	"errors"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/method"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// carrier is the send side of an attempt's gRPC stream.
type carrier struct {
	call         *streamingCall
	stream       grpc.ClientStream
	separateBody bool // the configured size limits are too small for header and body together
}

// Send implements client.Carrier.
func (c *carrier) Send(h *wire.Header, message []byte) error {
	err := c.send(h, message)
	if err == nil || errors.Is(err, io.EOF) { // after io.EOF, the receive loop gets the status
		return err
	}
	if f := failureOf(err); f != client.FailureUnavailable && f != client.FailureCanceled {
		_ = c.call.abort(err) // gRPC or an inner interceptor would reject a retry too
	}
	return err
}

func (c *carrier) send(h *wire.Header, message []byte) error {
	var raw wire.Raw
	h.BodyFollows = c.separateBody || len(message) > wire.MaxInMessage
	if !h.BodyFollows {
		raw.Init(message)
		raw.Header = h
		return c.stream.SendMsg(&raw)
	}
	_, own, err := wire.ParseInput(message)
	if err != nil {
		return err
	}
	raw.Init(message[:len(message)-len(own)])
	raw.Header = h
	if err := c.stream.SendMsg(&raw); err != nil {
		return err
	}
	raw.Init(own)
	return c.stream.SendMsg(&raw)
}

// SendMsg implements grpc.ClientStream. After the call ends it returns io.EOF, and RecvMsg returns
// the status.
func (s *streamingCall) SendMsg(v any) error {
	if s.closed {
		return s.abort(status.Error(codes.Internal, "understudy: SendMsg was called after CloseSend"))
	}

	m := messageOf(v)
	if m == nil && v != nil { // as in gRPC, nil is an empty message
		return s.abort(statusMarshal(errors.New("not a protobuf message")))
	}
	message, err := wire.MarshalInput(m)
	switch size := wire.TransmittedSize(message, s.compressor, s.limits.send); {
	case err != nil:
		return s.abort(statusMarshal(err))
	case size > s.limits.send:
		return s.abort(statusTooLarge(size, s.limits.send))
	case len(message) > wire.MaxMessage:
		return s.abort(statusTooLarge(len(message), wire.MaxMessage))
	case s.desc.ClientStreams && s.ctx.Err() != nil:
		return io.EOF
	case s.desc.ClientStreams:
		if s.sendLeg == nil {
			// The call is not open yet, because its key, which selects the shard, is in this first
			// message.
			if err := s.beginWithFirst(m, message); err != nil {
				return err
			}
		}

		// send moves on to the next leg if the call was redirected to another shard.
		s.sendLeg, err = s.sendLeg.send(func(st *client.Stream) error { return st.Send(s.ctx, message) })
		if err != nil {
			return io.EOF
		}
		return nil
	case !s.claimStart():
		// The method takes one request, which opens the call. But an earlier SendMsg has opened it
		// already, or it has failed before opening.
		<-s.begun
		if s.failed != nil {
			return s.failed
		}
		return s.abort(status.Errorf(codes.Internal,
			"understudy: %s takes one message; call SendMsg exactly once", s.request.Method))
	}

	// The only request travels in the call's opening.
	err = s.begin(s.ctx, message)
	if err == nil {
		return s.awaitCredentials() // generated code returns this error in place of the stream
	}

	s.end(err)
	if e, ok := errors.AsType[*client.Error](err); ok && e.Kind == client.TooLarge {
		return nil // as in gRPC, RecvMsg reports the server's limit
	}
	return s.failed
}

// abort ends the call with a local error, as gRPC does, and returns that error.
func (s *streamingCall) abort(err error) error {
	s.cancel(&abortedError{err})
	return err
}

// CloseSend implements grpc.ClientStream.
//
// With client streaming, sendLeg is nil while the call waits for its first message, which holds its
// key. Any other call fails here only if its one request was never sent.
func (s *streamingCall) CloseSend() error {
	switch {
	case s.desc.ClientStreams && s.sendLeg == nil:
		s.closed = true
		s.failBeforeStart(method.ErrNoFirstMessage)
	case s.desc.ClientStreams:
		s.closed = true
		s.sendLeg, _ = s.sendLeg.send((*client.Stream).Close)
	default:
		s.failBeforeStart(status.Errorf(codes.Internal,
			"understudy: %s takes one message; call SendMsg exactly once", s.request.Method))
	}
	return nil
}
