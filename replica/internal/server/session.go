package server

import (
	"context"
	"errors"
	"io"
	"runtime"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// Attach implements pb.ConnectionServer.
func (s *Server) Attach(stream grpc.BidiStreamingServer[pb.AttachRequest, pb.AttachResponse]) error {
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	// The source learns at once that its connection lives, whatever its stream waits for.
	if err := stream.SendHeader(nil); err != nil {
		return err
	}
	if f := s.config.Authenticate; f != nil {
		if err := s.app.RunIsolated(ctx, "AuthenticateSession", func() error { return f(ctx) }); err != nil {
			return errAuthenticate(ctx, err)
		}
	}
	first, err := stream.Recv()
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	m, err := s.awaitState(ctx)
	if err != nil {
		return err
	}
	if err := checkFirst(m, first); err != nil {
		return EndStream(stream, err)
	}
	hello := first.GetHello()
	a, err := m.NewClientStream(hello, cancel)
	if err != nil {
		return err
	}
	if s.canMultiplex(ctx) {
		a.CanMultiplex = func() bool { return s.chain.Load() != nil }
	}
	stop := context.AfterFunc(m.Context(), func() { cancel(context.Cause(m.Context())) })
	defer stop()

	sent := make(chan error, 1)
	go func() { sent <- sendLoop(ctx, a, stream) }()
	received := make(chan error, 1)
	go func() { // ends with the stream's context, when this returns
		err := s.receive(ctx, m, a, stream)
		if !errors.Is(err, io.EOF) {
			cancel(err) // also while the stream waits for its session
		}
		received <- err
	}()
	defer a.Detach()
	if err := a.Attach(ctx); err != nil {
		cancel(err)
		if d := new(member.UnknownSessionError); awaitSent(m.Context(), sent) && errors.As(err, &d) {
			_ = stream.Send(d.Last) // else it is told of the stream's end only
		}
		return EndStream(stream, err)
	}
	select {
	case err = <-sent:
	case err = <-received:
		if errors.Is(err, io.EOF) { // a source that closes its end says goodbye
			a.CloseSession(ctx)
			cancel(nil)
			awaitSent(m.Context(), sent)
			return nil
		}
	case <-ctx.Done(): // who sends may be waiting for a source that doesn't read
	}
	cancel(err)
	if cause := context.Cause(ctx); err == nil || ctx.Err() != nil && cause != nil {
		err = cause
	}
	if m.Context().Err() != nil { // the source is told that this process hasn't died
		stream.SetTrailer(RejectTrailer(pb.RejectReason_REJECT_REASON_NOT_PRIMARY))
		return StatusOf(err)
	}
	return EndStream(stream, err)
}

// awaitSent waits until who sends to a source has ended, but not for ever for a source that doesn't
// read. It says whether it has.
func awaitSent(memberCtx context.Context, sent <-chan error) bool {
	select {
	case <-sent:
		return true
	case <-time.After(member.HeartbeatTimeout):
	case <-memberCtx.Done():
	}
	return false
}

// checkFirst checks the first message of a source's stream; the protocol first, since another one
// may mean other things by all else.
func checkFirst(m *member.Member, first *pb.AttachRequest) error {
	hello := first.GetHello()
	if hello != nil {
		if err := m.CheckProtocol("the source", hello.GetProtocol()); err != nil {
			return err
		}
	}
	switch {
	case len(hello.GetNonce()) != len(orderstate.Nonce{}):
		return status.Error(codes.InvalidArgument,
			"understudy: a stream begins with a hello that has a nonce of 16 bytes")
	case len(first.GetFrames())+len(first.GetDestOrderInfo()) > 0 || first.GetAcknowledgedEpoch() != 0 ||
		first.GetOrderRequest() != nil || first.GetPing():
		return status.Error(codes.InvalidArgument,
			"understudy: a stream's first message has its hello and nothing else")
	}
	return nil
}

// receive takes what the source sends, until the stream ends.
func (s *Server) receive(
	ctx context.Context, m *member.Member, a *member.ClientStream,
	stream grpc.BidiStreamingServer[pb.AttachRequest, pb.AttachResponse],
) error {
	calls := newMuxServer(ctx, s, a)
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := a.Receive(req); err != nil {
			m.Stats.Rejected.Add(1)
			return status.Errorf(codes.InvalidArgument, "understudy: %v", err)
		}
		if err := calls.dispatch(req); err != nil {
			m.Stats.Rejected.Add(1)
			return status.Errorf(codes.InvalidArgument, "understudy: %v", err)
		}
	}
}

// sendSource sends what there is to say, as one message, unless its runs are large; the welcome
// first.
func sendLoop(
	ctx context.Context, a *member.ClientStream,
	stream grpc.BidiStreamingServer[pb.AttachRequest, pb.AttachResponse],
) error {
	for {
		select {
		case <-a.Ready():
			runtime.Gosched() // lets ready goroutines add to the batch
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if out := a.Next(); out != nil {
			if err := stream.Send(out); err != nil {
				return err
			}
		}
	}
}
