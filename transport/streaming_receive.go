package transport

import (
	"errors"
	"io"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// recvState is the receive side of a streamingCall.
type recvState struct {
	served            chan struct{}       // closed when a replica first serves the call
	interceptorHeader metadata.MD         // set by server interceptors; immutable once served is closed
	headerIsFinal     bool                // one of them has sent it; see wire.FinalHeaderKey
	recvCompressor    encoding.Compressor // nil if the responses are not compressed
	headerReady       chan struct{}
	header            metadata.MD    // interceptorHeader plus the handler's; immutable after headerReady
	headerDests       []*metadata.MD // from grpc.Header options; filled before headerReady is closed
	next              [][]byte       // a message that Header read ahead
	replied           bool           // the only response of a client-streaming method was received
	recvErr           error          // why a message could not be received; later calls return it too
	finished          chan struct{}  // closed after the finish callbacks have run
}

func newRecvState() recvState {
	return recvState{served: make(chan struct{}), headerReady: make(chan struct{}), finished: make(chan struct{})}
}

// Header implements grpc.ClientStream. It waits for the handler's first output, which a concurrent
// RecvMsg may read. It returns nil if the call ends without a header, and leaves errors to RecvMsg.
//
// The header has two parts. That of the server's interceptors arrives when a replica admits the
// call, which closes s.served. The handler's part is replicated, and arrives as its first output.
func (s *streamingCall) Header() (metadata.MD, error) {
	select {
	case <-s.served:
	case <-s.finished:
	}

	// headerIsFinal means that an interceptor has called SendHeader. As in gRPC, the handler can
	// then add nothing, so do not wait for it.
	if s.isServed() && s.headerIsFinal {
		return s.interceptorHeader.Copy(), nil
	}

	// Only the holder of s.receiving may read the first output. If a concurrent RecvMsg has it,
	// wait for the header alone, because RecvMsg keeps it until a message arrives.
	select {
	case <-s.headerReady:
	case s.receiving <- struct{}{}:
		s.readHeader()
		<-s.receiving
	}

	// Copy would turn nil into an empty header.
	if s.header == nil {
		return nil, nil
	}
	return s.header.Copy(), nil
}

// readHeader reads the first output, unless that was done before. The caller holds s.receiving.
func (s *streamingCall) readHeader() {
	if s.hasHeader() {
		return
	}
	if message, isMessage, _ := s.recvOutput(); isMessage {
		s.next = append(s.next, message)
	}
}

func (s *streamingCall) isServed() bool {
	select {
	case <-s.served:
		return true
	default:
		return false
	}
}

func (s *streamingCall) hasHeader() bool {
	select {
	case <-s.headerReady:
		return true
	default:
		return false
	}
}

// Trailer implements grpc.ClientStream.
func (s *streamingCall) Trailer() metadata.MD {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.trailer
}

// RecvMsg implements grpc.ClientStream.
func (s *streamingCall) RecvMsg(v any) error {
	s.receiving <- struct{}{}
	defer func() { <-s.receiving }()
	if s.replied {
		return io.EOF
	}
	err := s.decodeNext(v)
	if s.desc.ServerStreams {
		return err
	}
	if errors.Is(err, io.EOF) {
		return status.Errorf(codes.Internal,
			"understudy: %s has sent no message; expected exactly one response", s.request.Method)
	}
	if err != nil {
		return err
	}
	// Wait for the status, because the caller does not call RecvMsg again.
	s.replied = true
	switch err := s.decodeNext(v); {
	case err == nil:
		return s.failReceive(status.Errorf(codes.Internal,
			"understudy: %s has sent more than one message; expected exactly one response",
			s.request.Method))
	case errors.Is(err, io.EOF):
		return nil
	default:
		return err
	}
}

// decodeNext decodes the next message into v. The caller holds s.receiving.
func (s *streamingCall) decodeNext(v any) error {
	if s.recvErr != nil {
		return s.recvErr
	}

	message, err := s.nextMessage()
	switch {
	case isOmitted(err):
		s.recvErr = s.statusOf(err)
	case err != nil:
		return err
	default:
		s.recvErr = s.decode(message, v)
	}

	if s.recvErr != nil {
		return s.failReceive(s.recvErr)
	}
	return nil
}

// failReceive aborts the call with an error of RecvMsg, and returns that error. It waits for the
// finish callbacks, or they would write a grpc.Trailer destination while the caller reads it. The
// callbacks run once the attempt's interceptors have returned.
func (s *streamingCall) failReceive(err error) error {
	err = s.abort(err)
	<-s.finished
	return err
}

// isOmitted reports whether err stands for a response that the primary has omitted for its size.
// The call stays open until RecvMsg reaches that response, as it does in gRPC.
func isOmitted(err error) bool {
	_, ok := errors.AsType[*client.OmittedError](err)
	return ok
}

// decode applies the receive limit to a message, and unmarshals it into v.
func (s *streamingCall) decode(message []byte, v any) error {
	// gRPC applies the limit both before and after it decompresses, so take the larger size.
	size := wire.ReceivedSize(message, s.recvCompressor, s.limits.receive)

	// Each attempt to open the stream tells the primary this limit, but it may ignore that.
	if size > s.limits.receive {
		return s.statusOversized(size)
	}
	m := messageOf(v) // nil unless v is a protobuf message
	if m == nil {
		return statusUnmarshal(errors.New("the destination is not a protobuf message"))
	}
	if err := proto.Unmarshal(message, m); err != nil {
		return statusUnmarshal(err)
	}
	return nil
}

// nextMessage returns the next message, or io.EOF after success. The caller holds s.receiving.
func (s *streamingCall) nextMessage() ([]byte, error) {
	if len(s.next) > 0 {
		message := s.next[0]
		s.next = nil
		return message, nil
	}
	for {
		if message, isMessage, err := s.recvOutput(); isMessage || err != nil {
			return message, err
		}
	}
}

// recvOutput reads the handler's next output, which is a message or its header metadata. The caller
// holds the semaphore s.receiving.
//
// The first output, or the end of the call, also completes the header that the caller sees: the
// metadata of the server's interceptors, plus the handler's if the output is that.
func (s *streamingCall) recvOutput() (message []byte, isMessage bool, err error) {
	part, message, err := s.awaitOutput()
	hasOutput := err == nil || isOmitted(err) // the primary omits a message that exceeds the receive limit
	isHeader := err == nil && part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_HEADER
	isMessage = err == nil && !isHeader

	// Do this once. A read-only handler restarts after a failover, and sends its header again.
	if !s.hasHeader() {
		s.takeInterceptorHeader(hasOutput, isMessage)

		// headerIsFinal means that an interceptor has called SendHeader. As in gRPC, the handler
		// can then add nothing.
		if isHeader && !s.headerIsFinal {
			var handlers metadata.MD
			handlers, err = wire.UnmarshalMetadata(message)
			s.header = metadata.Join(s.header, handlers)
		}

		for _, to := range s.headerDests { // from grpc.Header options
			*to = s.header
		}
		close(s.headerReady)
		if err != nil && isHeader {
			return nil, false, status.Errorf(codes.Internal, "understudy: decode header metadata: %v", err)
		}
	}

	// The call has ended. Its finish callbacks must fill a grpc.Trailer destination before the
	// caller reads it.
	if !hasOutput {
		<-s.finished
	}
	return message, isMessage, err
}

// takeInterceptorHeader sets s.header to the header of the server's interceptors, if a plain gRPC
// server would have sent it. hasOutput is false if the call has ended without any output. isMessage
// is set if the first output is a message. The caller holds s.receiving.
func (s *streamingCall) takeInterceptorHeader(hasOutput, isMessage bool) {
	// A replica sends a header whenever it admits a call (isServed). A plain server sends one only
	// if the handler has sent something, even a message that was too large to receive, or if an
	// interceptor has called SendHeader (headerIsFinal) or has set metadata.
	if s.isServed() {
		handlerHasSent := hasOutput || s.oversized.Load()
		interceptorHasHeader := s.headerIsFinal || hasUserKeys(s.interceptorHeader)
		if handlerHasSent || interceptorHasHeader {
			s.header = s.interceptorHeader
		}
	}

	// An entry replica should not send its stock client an empty header explicitly. gRPC adds one
	// to the first message, and sends none if that message exceeds the send limit.
	forwardsMessage := s.c.cfg.forwarding && isMessage
	if forwardsMessage && !s.headerIsFinal && !hasUserKeys(s.header) {
		s.header = nil
	}
}

// hasUserKeys reports whether a header has keys besides those that gRPC adds.
func hasUserKeys(header metadata.MD) bool {
	for key := range header {
		if key != "content-type" && key != "grpc-accept-encoding" {
			return true
		}
	}
	return false
}

// awaitOutput returns the handler's next output. It first waits for s.begun, because a call may
// open only with the caller's first SendMsg. s.failed is set if it could not open.
func (s *streamingCall) awaitOutput() (part pb.StreamMessageType, message []byte, err error) {
	// Prefer begun if both are ready: a call that has begun must not report that nothing was sent.
	select {
	case <-s.begun:
	default:
		select {
		case <-s.begun:
		case <-s.ctx.Done():
			return part, nil, s.c.statusUnsent(s.ctx, "nothing was sent yet")
		}
	}
	if s.failed != nil {
		return part, nil, s.failed
	}

	// Convert errors to a status, except two that callers test for: io.EOF, and the marker for a
	// message that the primary has omitted because it exceeds the receive limit.
	part, message, err = s.receiveFromLegs()
	if err != nil && !errors.Is(err, io.EOF) && !isOmitted(err) {
		err = s.statusOf(err)
	}
	return part, message, err
}

// receiveFromLegs returns the next output, skipping the legs that ended with Moved.
func (s *streamingCall) receiveFromLegs() (part pb.StreamMessageType, message []byte, err error) {
	for ; ; s.recvLeg = s.recvLeg.next.Load() {
		part, message, err = s.recvLeg.Receive()
		if _, moved := errors.AsType[*client.MovedError](err); !moved {
			return part, message, err
		}
		<-s.recvLeg.ended
		if s.recvLeg.next.Load() == nil {
			return part, nil, s.recvLeg.err
		}
	}
}
