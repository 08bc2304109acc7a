package transport

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/client"
)

// streamingCall is a grpc.ClientStream that survives failovers. Each attempt is a separate gRPC
// stream. One goroutine per call makes the attempts and receives their messages.
type streamingCall struct {
	c          *serviceConn
	ctx        context.Context // the caller's context, with the call's timeouts
	openCtx    context.Context // ctx with the metadata for the attempts; nil until the call begins
	cancel     context.CancelCauseFunc
	desc       *grpc.StreamDesc
	conn       *grpc.ClientConn
	streamer   grpc.Streamer
	opts       []grpc.CallOption // for each attempt
	finish     []func(error)     // run once when the call ends
	limits     limits
	compressor encoding.Compressor // nil if the requests are not compressed
	timeout    *time.Timer         // default timeout; nil if it does not apply

	oversized atomic.Bool // gRPC has rejected a response for its size, so the call has had a header

	// opened receives nil when gRPC has created an attempt's stream, or else the call's status.
	// Only the first value counts. It is nil without per-RPC credentials; see awaitCredentials.
	opened chan error

	// firstMessageKey is the method's key option if that refers to the first message, or else nil.
	firstMessageKey []string

	request          client.Request
	to               destination
	leg              *leg          // the one that makes attempts; nil until the call begins
	lastLinked       *leg          // the newest ended one that link has not skipped
	sendLeg, recvLeg *leg          // the ones that the sending and the receiving goroutine have reached
	begun            chan struct{} // closed when the call has begun or failed to begin
	failed           error         // why the call failed to begin

	closed    bool          // CloseSend was called
	receiving chan struct{} // semaphore for the receiving goroutine; guards recvState
	recvState

	mu      sync.Mutex // guards the fields below
	claimed bool       // a goroutine is responsible for beginning or failing the call
	trailer metadata.MD
}

// A leg is the part of a streaming call that one group serves. A call has several only if groups
// answer its opening with Moved, or the slot of a live read moves.
type leg struct {
	*client.Stream
	group *groupConn

	// next and err are set before ended is closed. See link for later changes of next.
	next   atomic.Pointer[leg]
	err    error         // why there is no next leg after Moved
	ended  chan struct{} // closed when no further leg can be added after this one
	resent chan struct{} // closed when next has the messages of this leg
}

// send passes a message to the first leg, from l on, that has not ended, and returns that leg.
func (l *leg) send(f func(*client.Stream) error) (*leg, error) {
	for {
		err := f(l.Stream)
		if !errors.Is(err, client.ErrEnded) {
			return l, err
		}
		<-l.ended
		next := l.next.Load()
		if next == nil {
			return l, err
		}
		<-l.resent
		l = next
	}
}

// run drives a leg to its end, and ends the call unless another leg follows. It calls done before
// the finish callbacks, because they may close the ClientConn, which waits for done.
//
// Another leg follows if the call's slot has moved.
func (s *streamingCall) run(l *leg, done func()) {
	err := statusExited(s.request.Method) // reported only if an interceptor calls runtime.Goexit
	defer func() {
		l.group.ended.Add(1)
		done()
		if l.next.Load() == nil {
			close(l.ended)
			s.end(err)
		}
	}()
	s.leg = l
	err = l.Run(s)
	if moved, ok := errors.AsType[*client.MovedError](err); ok {
		err = s.reopen(l, moved)
	}
}

// reopen continues the call in a new leg, to which it resends the messages of l. If that fails, it
// records and returns the error.
//
// The group of l does not own the call's slot. l.resent keeps new messages from overtaking the
// resent ones.
func (s *streamingCall) reopen(l *leg, moved *client.MovedError) error {
	l.err = s.c.checkMoved(moved)
	if !errors.Is(l.err, moved) {
		return l.err
	}
	from, ok := l.Position()
	if !ok {
		l.err = errStreamMoved
		return l.err
	}
	messages, closed := l.Unreceived()
	s.to.redirect(s.c, moved.Status)
	to, err := s.open(from)
	l.err = err
	if err != nil {
		return err
	}
	s.link(l, to)
	l.resent = make(chan struct{})
	defer close(l.resent)
	close(l.ended)
	go s.run(to, s.c.addWork())
	for _, message := range messages { // if the call has ended, the receiver gets the reason
		to, _ = to.send(func(st *client.Stream) error { return st.Send(s.ctx, message) })
	}
	if closed {
		_, _ = to.send((*client.Stream).Close)
	}
	return nil
}

// link makes next follow l. If l has nothing for the caller, the earlier legs skip it. A slot that
// has no owner causes a leg per attempt, and a caller that is not receiving would retain them all.
func (s *streamingCall) link(l, next *leg) {
	l.next.Store(next)
	if s.lastLinked == nil || s.desc.ClientStreams || l.HasOutputs() {
		s.lastLinked = l
	} else {
		s.lastLinked.next.Store(next)
	}
}

// statusOf converts the call's error to a status. Errors from gRPC and interceptors are unchanged,
// because a stream's status code makes no promise about execution.
func (s *streamingCall) statusOf(err error) error {
	if e, ok := errors.AsType[*client.Error](err); ok && e.Kind == client.External {
		return e.Cause
	}
	if e, ok := errors.AsType[*client.OmittedError](err); ok {
		return s.statusOversized(e.Size)
	}
	return s.c.statusOf(s.ctx, err)
}

// statusOversized returns the status for a response of size bytes, which exceeds the receive limit.
func (s *streamingCall) statusOversized(size int) error {
	return status.Errorf(codes.ResourceExhausted,
		"understudy: a message has %d bytes; the receive limit is %d, so raise it on the client, or send less",
		size, s.limits.receive)
}

// end runs the finish callbacks and frees the context. It must be called once.
func (s *streamingCall) end(err error) {
	if s.timeout != nil {
		s.timeout.Stop()
	}
	if err != nil {
		err = s.statusOf(err)
	}
	defer s.reportOpened(err)
	defer close(s.finished)
	for _, f := range slices.Backward(s.finish) {
		f(err)
	}
	s.cancel(nil)
}

// Context implements grpc.ClientStream.
func (s *streamingCall) Context() context.Context { return s.ctx }
