package transport

import (
	"context"
	"errors"
	"io"
	"math"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/grpcprobe"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// Invoke implements client.Attempt. It runs one gRPC stream until it breaks or the call ends.
func (s *streamingCall) Invoke(ctx context.Context, replica string, h wire.Header) client.AttemptResult {
	to := &route.Choice{Group: s.leg.group.id, Replica: replica, AnswerKey: wire.HeaderKey}
	config := s.conn.GetMethodConfig(s.request.Method)
	l := limitsOf(nil, config.MaxReqSize, config.MaxRespSize)
	h.BodyFollows = min(l.send, l.receive) < maxSizeWithHeader // the header could push a message over a limit

	// A limit of 0 in the header would mean that the client declares none.
	h.ReceiveLimit = uint32(min(max(s.limits.receive, 1), math.MaxInt32))
	ctx = withHeader(to.WithParent(ctx), &h)
	// Always open a bidirectional stream, or gRPC would reject the extra control messages.
	both := &grpc.StreamDesc{StreamName: s.desc.StreamName, ClientStreams: true, ServerStreams: true}
	stream, err := s.streamer(ctx, both, s.conn, s.request.Method, s.opts...)
	if err != nil {
		return client.AttemptResult{Err: err, Failure: failureOf(err), Sent: to.Picked()}
	}
	s.reportOpened(nil)
	s.leg.SetCarrier(&carrier{call: s, stream: stream, separateBody: h.BodyFollows})
	if s.desc.ClientStreams {
		go s.leg.Flush() // the primary may read the inputs only once this goroutine reads the outputs
	} else {
		s.leg.Flush()
	}
	if header, err := stream.Header(); err == nil && header != nil { // a serving replica sends it immediately
		s.leg.MarkServed()
		select {
		case <-s.served:
		default:
			s.recordHeader(header)
			close(s.served)
		}
		if s.timeout != nil {
			s.timeout.Stop()
			defer s.timeout.Reset(s.c.cfg.timeout)
		}
	}
	raw := wire.Raw{Header: &wire.Header{StreamFields: new(wire.StreamFields)}} // reused for every message
	for err == nil {
		err = s.receive(stream, replica, &raw)
	}
	return s.attemptResult(stream, err, to)
}

// recordHeader stores the gRPC header of the first attempt that a replica serves.
func (s *streamingCall) recordHeader(header metadata.MD) {
	_, s.headerIsFinal = header[wire.FinalHeaderKey]
	if names := header[wire.CompressorKey]; len(names) > 0 {
		s.recvCompressor = encoding.GetCompressor(names[0])
	}
	delete(header, wire.FinalHeaderKey)
	delete(header, wire.CompressorKey)
	client.ReportServed(s.ctx, header)
	s.interceptorHeader = header
}

// receive reads and processes one message of an attempt.
//
// With BodyFollows, the body is a gRPC message of its own, so that the header does not count
// against its size limit.
func (s *streamingCall) receive(stream grpc.ClientStream, replica string, raw *wire.Raw) error {
	h := raw.Header
	raw.Init(nil)
	raw.Header = h
	if err := stream.RecvMsg(raw); err != nil {
		return err
	}
	if !raw.HasHeader || raw.Malformed() != nil || h.SourceEpoch == 0 { // epoch 0 is a request header echoed back
		return errNoHeader
	}
	if h.BodyFollows {
		raw.Init(nil)
		if err := stream.RecvMsg(raw); err != nil {
			s.oversized.Store(grpcprobe.IsReceiveLimit(status.Convert(err).Message()))
			return err
		}
		raw.Header = h
	}
	if !s.leg.HandleOutput(h, raw.Bytes, replica) {
		return errAttemptAbandoned
	}
	return nil
}

var (
	errNoHeader         = errors.New("stream message has no valid header")
	errAttemptAbandoned = errors.New("the attempt was abandoned")
)

// attemptResult builds an attempt's result from its gRPC stream's final error and trailer.
func (s *streamingCall) attemptResult(stream grpc.ClientStream, err error, to *route.Choice) client.AttemptResult {
	a := client.AttemptResult{Err: err, Sent: to.Picked(), Resent: to.Resent()}
	switch {
	case errors.Is(err, errAttemptAbandoned):
		a.Failure = client.FailureCanceled // this client canceled the attempt
		return a
	case errors.Is(err, errNoHeader):
		a.Err = nil
		a.HeaderErr = err
		return a
	case errors.Is(err, io.EOF):
		a.Err = nil
	}
	a.Failure = failureOf(a.Err)
	trailer := stream.Trailer()
	if len(trailer[wire.HeaderKey]) == 0 {
		return a
	}
	readTrailer(&a, trailer, &wire.Header{StreamFields: new(wire.StreamFields)})
	delete(trailer, wire.HeaderKey)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.trailer = trailer
	return a
}
