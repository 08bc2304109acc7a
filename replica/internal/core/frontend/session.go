package frontend

import (
	"context"
	"errors"
	"io"
	"runtime"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/timeouts"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// sessionStream is the replica's end of an Attach RPC or of a LocalStream.
type sessionStream interface {
	Context() context.Context
	Send(*pb.AttachResponse) error
	Recv() (*pb.AttachRequest, error)
	SetTrailer(metadata.MD)
}

// Attach implements pb.ConnectionServer.
func (s *Server) Attach(stream grpc.BidiStreamingServer[pb.AttachRequest, pb.AttachResponse]) error {
	// Send the header first, so that the client sees a live connection while the stream waits.
	if err := stream.SendHeader(nil); err != nil {
		return err
	}
	return s.serveSession(stream, nil) // nil, because the client is remote
}

// serveSession serves a client's session stream (Attach) until it ends. The caller must then cancel
// its context. The first message, the hello, identifies the session. local is nil unless the client
// is this replica itself, which forwards the calls of stock clients without a socket.
func (s *Server) serveSession(stream sessionStream, local *LocalStream) error {
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)

	// Count the stream's memory while it waits for its hello, which a client may never send.
	arrival, err := s.arrive(ctx, rpcSize(ctx))
	if err != nil {
		return err
	}
	defer arrival.Free()
	if err := s.authenticateStream(ctx, cancel); err != nil { // cancels ctx once the credentials expire
		return err
	}

	// After io.EOF, first is nil, and checkFirst reports the missing hello.
	first, err := stream.Recv()
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}

	// An outdated DNS record can lead a client to the wrong replica. A new client would wait there
	// for good, because only the primary opens sessions. The error makes it connect again.
	if dialed := first.GetHello().GetReplica(); dialed != "" && dialed != s.config.Replica {
		return status.Errorf(codes.FailedPrecondition, "understudy: reached replica %q instead of %.64q; "+
			"check that each replica advertises its own address", s.config.Replica, dialed)
	}

	// Wait until this replica has joined the group. m is its protocol state for one incarnation,
	// which ends when the replica has to join again.
	m, err := s.awaitState(ctx)
	if err != nil {
		return err
	}
	if err := checkFirst(m, first); err != nil {
		// EndStream converts err to a status, and puts a rejection's reason in the trailer.
		return EndStream(stream, err)
	}

	// An entry replica's forwarding session names the principals of stock clients, and is trusted.
	// So only the peer port (config.forwarded) may accept one. That port accepts no other session.
	hello := first.GetHello()
	if orderstate.Nonce(hello.GetNonce()).IsForwarding() != s.config.forwarded {
		return errWrongListener
	}

	// From here on, cs accounts for the stream's memory, so do not count it twice. cs is the
	// protocol's side of the stream, which it can end with cancel.
	arrival.Free()
	cs, err := m.NewSessionStream(hello, admission.HostOf(connectionOf(ctx)), rpcSize(ctx)+proto.Size(hello), cancel)
	if err != nil {
		return err
	}
	cs.Local = local != nil
	if !cs.Local {
		cs.TakeInflow = s.prober.Inflow(ctx).Take // tells a slow connection from a dead one
	}

	// calls serves the unary calls that the client multiplexes on this stream.
	calls := newMuxServer(ctx, s, cs, hello)
	calls.local = local

	// The stream ends with the incarnation.
	stop := context.AfterFunc(m.Context(), func() { cancel(context.Cause(m.Context())) })
	defer stop()

	// Start both loops before cs.Attach, which waits for the session.
	sent := make(chan error, 1)
	go func() { sent <- sendLoop(ctx, cs, stream) }()
	received := make(chan error, 1)
	go func() { // exits when the stream is canceled after serveSession returns
		err := receive(m, cs, calls, stream)
		if !errors.Is(err, io.EOF) {
			cancel(err) // also interrupts the wait for the session
		}
		received <- err
	}()

	// Attach binds the stream to its session. Detach leaves the session open, so that the client
	// can reconnect.
	defer cs.Detach()
	if err := cs.Attach(ctx); err != nil {
		cancel(err)

		// d.Last tells the client whether its session has expired or was lost in a failover. A
		// stream allows only one sender at a time, so sendLoop must have exited.
		if d := new(member.UnknownSessionError); awaitSent(m.Context(), sent) && errors.As(err, &d) {
			_ = stream.Send(d.Last) // best effort
		}
		return EndStream(stream, err)
	}

	// Serve until either direction ends, or the stream is canceled.
	select {
	case err = <-sent:
	case err = <-received:
		if errors.Is(err, io.EOF) { // a half-close ends the session gracefully
			cs.CloseSession(ctx)
			cancel(nil)
			awaitSent(m.Context(), sent)
			return nil
		}
	case <-ctx.Done(): // sendLoop may be blocked by a client that is not reading
	}

	// Report the first cause. A loop's error may be only a consequence of it.
	cancel(err)
	err = context.Cause(ctx)

	// The incarnation has ended. The trailer shows the client that the process has not crashed.
	if m.Context().Err() != nil {
		stream.SetTrailer(RejectTrailer(pb.RejectReason_REJECT_REASON_NOT_PRIMARY))
		return StatusOf(err)
	}
	return EndStream(stream, err)
}

// awaitSent reports whether sendLoop exits in time. A client that is not reading can block it.
func awaitSent(memberCtx context.Context, sent <-chan error) bool {
	select {
	case _ = <-sent: // the caller already has the reason for the stream's end
		return true
	case <-time.After(timeouts.Default):
	case <-memberCtx.Done():
	}
	return false
}

// checkFirst validates the first message of a session stream. It must be a hello, whose random
// nonce identifies the session. checkFirst checks the protocol version first, because the meaning
// of the other fields depends on it.
func checkFirst(m *member.State, first *pb.AttachRequest) error {
	hello := first.GetHello()
	if hello != nil {
		if err := m.CheckClientProtocol(hello.GetClientProtocol()); err != nil {
			return err
		}
	}

	hasMoreThanHello := len(first.GetFrames())+len(first.GetDestOrderInfo()) > 0 ||
		first.GetAcknowledgedEpoch() != 0 || first.GetOrderRequest() != nil || first.GetPing()
	switch {
	case len(hello.GetNonce()) != len(orderstate.Nonce{}):
		return status.Error(codes.InvalidArgument,
			"understudy: a session stream must begin with a hello that has a 16-byte nonce")
	case hasMoreThanHello: // serveSession would silently ignore the rest
		return status.Error(codes.InvalidArgument,
			"understudy: the first message of a session stream must contain only a hello")
	}
	return nil
}

// receive processes the client's messages until the stream ends.
func receive(m *member.State, cs *member.SessionStream, calls *muxServer, stream sessionStream) error {
	defer calls.runner.close()
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := cs.Receive(req); err != nil {
			m.Stats.Rejected.Add(1)
			return status.Errorf(codes.InvalidArgument, "understudy: %v", err)
		}
		if err := calls.dispatch(req); err != nil {
			m.Stats.Rejected.Add(1)
			return status.Errorf(codes.InvalidArgument, "understudy: %v", err)
		}
	}
}

// sendLoop sends the queued responses to the client in batches.
func sendLoop(ctx context.Context, cs *member.SessionStream, stream sessionStream) error {
	for {
		select {
		case <-cs.Ready():
			runtime.Gosched() // lets ready goroutines add to the batch
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if out := cs.Next(); out != nil {
			if err := stream.Send(out); err != nil {
				return err
			}
		}
	}
}
