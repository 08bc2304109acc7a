package frontend

import (
	"bytes"
	"errors"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/grpcprobe"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// interceptStream is the library's stream interceptor. It admits the calls of replicated methods,
// and passes other streams through. It serves the library's own streams, Attach and View, without
// the later interceptors; Config.Authenticate protects them instead.
//
// The replica to which a stock client connects, its entry replica, forwards its calls to the
// primary's peer port.
func (s *Server) interceptStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	// Attach carries a client's session, and View the group's membership. protocolStream makes
	// their messages pass through a codec that the user has forced on the server.
	if info.FullMethod == pb.Connection_Attach_FullMethodName {
		return s.Attach(
			&grpc.GenericServerStream[pb.AttachRequest, pb.AttachResponse]{ServerStream: s.protocolStream(ss)})
	}
	if info.FullMethod == pb.Connection_View_FullMethodName {
		return s.View(&grpc.GenericServerStream[pb.ViewRequest, pb.ViewResponse]{ServerStream: s.protocolStream(ss)})
	}

	// m is nil for an unreplicated method. A stock client's read that an entry replica has
	// forwarded was admitted at the peer port, and comes here only to pass the user's interceptors.
	if m := s.app.Method(info.FullMethod); m != nil && !isDelegated(ss.Context()) {
		// Registrar declares every stream bidirectional. Show later interceptors the real kind.
		info.IsClientStream = m.ClientStreams
		info.IsServerStream = m.ServerStreams
		if !s.isStock(ss.Context()) {
			return s.interceptLibraryStream(srv, ss, m, handler)
		}

		// Count a stock client's stream against the memory limit, and authenticate it, because it
		// has no authenticated session. handler runs the later interceptors, and then forwards the
		// stream to the primary.
		err := s.arriveStock(ss.Context())
		if err == nil {
			defer s.endArrival(ss.Context())
			err = s.admitStock(ss.Context(), connectionOf(ss.Context()))
		}

		// The interceptors must not mask an error that asks the client to retry. passStockError
		// saves such an error, and guardStockStream returns a saved one in place of theirs.
		if err != nil {
			return s.passStockError(ss, err)
		}
		return s.guardStockStream(ss, func() error { return handler(srv, ss) })
	}
	return handler(srv, ss)
}

// interceptLibraryStream continues the chain for a library client's streaming call. It decodes the
// call, unless decodeBefore has done so. In that case the context has the call already.
// c.intercepted detects a chain that has this interceptor twice.
func (s *Server) interceptLibraryStream(
	srv any, ss grpc.ServerStream, m *executor.Method, handler grpc.StreamHandler,
) error {
	c, _ := ss.Context().Value(serverStreamKey{}).(*serverStream)
	switch {
	case c == nil && grpcprobe.IsWrapped(ss): // the wrapper may check messages, and would see only encoded ones
		return errWrappedStream
	case c == nil:
		return s.handleStream(srv, ss, m, func(srv any, c grpc.ServerStream) error {
			c.(*serverStream).intercepted = true
			return handler(srv, c)
		})
	case c.intercepted:
		return errInstalledTwice
	}
	c.intercepted = true
	return handler(srv, ss)
}

var errWrappedStream = status.Error(codes.FailedPrecondition, "understudy: an earlier interceptor wraps the "+
	"stream; it would see encoded messages, so list it after Understudy's in grpc.ChainStreamInterceptor")

// decodeBefore returns an interceptor that decodes a library client's streaming call and then runs
// chain, which has all of the server's interceptors. Those that precede ours thus see the
// application's messages too. Otherwise their checks would pass silently.
func (s *Server) decodeBefore(chain grpc.StreamServerInterceptor) grpc.StreamServerInterceptor {
	return func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
		// There is nothing to decode for an unreplicated method. A stream that an entry replica has
		// forwarded (delegated) was decoded at the peer port.
		m := s.app.Method(info.FullMethod)
		if m == nil || isDelegated(ss.Context()) {
			return chain(srv, ss, info, handler)
		}

		// Registrar declares every stream bidirectional. Show the interceptors the real kind.
		info.IsClientStream = m.ClientStreams
		info.IsServerStream = m.ServerStreams

		// A stock client sends the application's messages as they are. If the primary runs its
		// interceptors, as it normally does for a read, forward it before they have verified the
		// caller. Otherwise they run here, where guardStockStream keeps them from masking an error
		// with which the library asks for a retry.
		if s.isStock(ss.Context()) {
			if s.forwardsUnverified(ss.Context(), m) {
				return s.forwardUnverifiedStream(srv, ss, m, info, chain)
			}
			return s.guardStockStream(ss, func() error { return chain(srv, ss, info, handler) })
		}
		return s.handleStream(srv, ss, m, func(srv any, c grpc.ServerStream) error {
			return chain(srv, c, info, handler)
		})
	}
}

// handleStream admits the RPC of a streaming call and runs the rest of the interceptor chain.
func (s *Server) handleStream(srv any, ss grpc.ServerStream, m *executor.Method, handler grpc.StreamHandler) error {
	c := &serverStream{ServerStream: ss, method: m, server: s, m: s.member.Load(),
		header: wire.Header{StreamFields: new(wire.StreamFields)}, recvErr: make(chan error, 1),
		wake: make(chan struct{}, 1), sending: make(chan struct{}, 1)}
	err := c.admit()
	if c.member != nil { // admit can fail after the member has registered the RPC
		defer c.member.Close()
	}
	if err == nil {
		err = handler(srv, c)
	}
	return limitStatus(c.finish(err))
}

// admit is the first step for an RPC that opens a streaming call, or resumes one after a failover
// or a broken connection. It validates the protocol header, and waits until the primary is serving.
func (c *serverStream) admit() error {
	if err := readHeader(c.ServerStream.Context(), c.method.Name, &c.header); err != nil {
		return err
	}
	if err := wire.CheckRequest(&c.header); err != nil {
		return errHeader(err)
	}

	// An ordered call is identified by the seqNum of its opening. A read-only call has none.
	claimsReadOnly := c.header.SeqNum == 0
	isOpening := c.header.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN
	if claimsReadOnly != c.method.ReadOnly || !isOpening {
		return errHeader(errors.New("streaming RPC does not begin with a valid open header"))
	}

	if c.m == nil { // the replica is still starting
		return member.ErrNotPrimary
	}
	var err error
	rpc := c.ServerStream.Context()
	if c.member, err = c.m.AdmitStream(rpc, &c.header, rpcSize(rpc)); err != nil {
		return err
	}
	c.writing.memory = c.member.Memory
	if c.method.ReadOnly {
		c.queue = newReadQueue(c.member.Memory)
		c.failed = make(chan struct{})
	}

	// If the RPC resumes a call, continue after the last output that the client has. The methods
	// must match, or the interceptors would admit one method and release the outputs of another.
	c.sent = c.header.Accepted
	c.resumed = c.m.Executor.Stream(c.member.Call)
	if c.resumed != nil && c.resumed.Method != c.method {
		return errOtherMethod(c.resumed, c.method)
	}
	return nil
}

// checkCall verifies that st is the call that the interceptors of this RPC have admitted: it has
// the same method, request and caller. If c.replayed is set, the interceptors were given the call's
// own stored request, which needs no comparison.
func (c *serverStream) checkCall(st *executor.Stream) error {
	switch {
	case st.Method != c.method:
		return errOtherMethod(st, c.method)
	case !c.method.ClientStreams && !c.replayed && !bytes.Equal(st.Request(), c.in.message):
		// The interceptors have seen this RPC's own request, and the call is answering another.
		return errRequestChanged
	default:
		return c.server.config.authorize(c.chain.Context(), c.method, st.Caller())
	}
}

// check validates c.in, the message that the client has just sent on a streaming RPC. It rejects
// one that belongs to another call or is out of place. It also records in c.closed whether the
// client has now sent its last request.
func (c *serverStream) check() error {
	in := &c.in
	part := in.input.Type

	// A call is identified by the seqNum of its opening, which each later input names.
	stream := in.input.Stream
	if part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN {
		stream = in.header.SeqNum
	}

	// closed reports whether the last request came before this message. That is so after CloseSend,
	// and after the only request of a server-streaming call. c.replayed means that this request
	// arrived on an earlier RPC, though the client may still resend the opening that carried it.
	followsReplayedRequest := c.replayed && part != pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN
	closed := c.closed || followsReplayedRequest
	c.closed = closed || part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE || !c.method.ClientStreams
	if c.method.ReadOnly { // its inputs are not ordered, so they cannot reach another call
		return nil
	}

	// A message for another call would bypass that call's interceptors. SeqNum minus Outstanding is
	// the number up to which the client's calls are complete. It must be below this message's own,
	// and cannot be negative.
	isOtherCall := stream != c.member.Call.SeqNum
	hasValidNumbers := in.header.SeqNum != 0 && in.header.Outstanding != 0 && in.header.Outstanding <= in.header.SeqNum
	if isOtherCall || !hasValidNumbers {
		return errHeader(fmt.Errorf("message %d of streaming call %d arrived on the RPC of call %d",
			in.header.SeqNum, stream, c.member.Call.SeqNum))
	}

	// After the last request, messages bypass the interceptors, so only flow control credits are
	// allowed. LAST tells a restarted read-only handler where to continue, and is invalid here.
	followsClose := closed && part != pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT
	resumesReadOnlyCall := part == pb.StreamMessageType_STREAM_MESSAGE_TYPE_LAST
	if followsClose || resumesReadOnlyCall {
		return errHeader(errUnexpectedMessage(stream, part))
	}
	return nil
}

// authorize verifies that the caller whom the interceptors have admitted may send a new input. Its
// call must exist, or an RPC of another method could open that call before the input is ordered.
func (c *serverStream) authorize(in *wire.Input) error {
	if in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN {
		return c.server.config.authorize(c.chain.Context(), c.method, in.Caller)
	}
	if c.call.Load() != nil { // attach has run checkCall
		return nil
	}
	if st := c.m.Executor.Stream(c.member.Call); st != nil {
		return c.checkCall(st)
	}
	return member.ErrStreamNotOpen
}

func errOtherMethod(st *executor.Stream, m *executor.Method) error {
	return errHeader(fmt.Errorf("streaming call %d does not belong to method %s", st.ID.SeqNum, m.Name))
}

func errUnexpectedMessage(stream orderstate.SeqNum, part pb.StreamMessageType) error {
	return fmt.Errorf("streaming call %d: unexpected %v", stream, part)
}
