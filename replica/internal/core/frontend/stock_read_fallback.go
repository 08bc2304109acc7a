package frontend

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/protocodec"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// While a release adds the first interceptor, the entry replica may have it before the primary. The
// primary then refuses an unverified read with errInterceptorsDiffer, and the entry replica runs
// its own interceptors, as for a write. It remembers nothing about primaries, because each call may
// reach another shard or a successor.

// forwardUnverified forwards a unary call whose interceptors the primary should run. A primary that
// has none, as during an upgrade, answers errInterceptorsDiffer. This replica then runs its own.
func (c *stockCall) forwardUnverified(req any, info *grpc.UnaryServerInfo) (any, error) {
	reply, err := c.serve(c.rpc, atPrimary)
	if !errors.Is(err, errInterceptorsDiffer) {
		return reply, err
	}

	// Run this replica's chain, whose handler forwards the call again. protect converts a panic to
	// an error. The handler needs its own, because an interceptor may call it on another goroutine.
	m := c.invocation.Method
	var refused atomic.Bool
	handler := func(ctx context.Context, req any) (reply any, err error) {
		err = c.server.protect(m, func() (err error) {
			reply, err = c.serveIntercepted(ctx, req, inPlaceOfPrimary)
			return err
		})
		refused.Store(errors.Is(err, errInterceptorsDiffer))
		return reply, err
	}
	err = c.server.protect(m, func() (err error) {
		reply, err = c.chain(c.rpc, req, info, handler)
		return err
	})

	// A replica with interceptors has become the primary meanwhile, as it does in every upgrade.
	if refused.Load() {
		return c.serve(c.rpc, atPrimary)
	}

	// conclude restores a rejection by the library that the interceptors have masked, and keeps
	// them from refusing a write that may commit.
	return c.conclude(reply, err)
}

// forwardUnverifiedStream forwards a read-only stream whose interceptors the primary should run.
// chain has all of this server's interceptors. They run here if a primary without interceptors
// answers errInterceptorsDiffer. That second attempt needs the requests of the first, which backlog
// discards once a primary has admitted the call.
func (s *Server) forwardUnverifiedStream(
	srv any, ss grpc.ServerStream, m *executor.Method, info *grpc.StreamServerInfo,
	chain grpc.StreamServerInterceptor,
) error {
	// The first attempt passes only the library's interceptor, which admits the stream.
	// passStockError prepares an error for the interceptors, and saves a rejection by the library.
	backlog := new(requestBacklog)
	err := s.interceptStream(srv, ss, info, func(_ any, ss grpc.ServerStream) error {
		return s.passStockError(ss, s.serveStockStream(m, ss, atPrimary, backlog))
	})
	if !errors.Is(err, errInterceptorsDiffer) || backlog.isDiscarded() {
		return err
	}

	// The second attempt passes the whole chain, and is the last, so it keeps no backlog.
	// guardStockStream restores the saved rejection if an interceptor masks it. protect converts a
	// panic to an error, also in the handler, which may run on another goroutine.
	handler := func(_ any, ss grpc.ServerStream) error {
		err := s.protect(m, func() error { return s.serveStockStream(m, ss, inPlaceOfPrimary, nil) })
		return s.passStockError(ss, err)
	}
	return s.guardStockStream(ss, func() error {
		return s.protect(m, func() error { return chain(srv, &repeatedStream{ss, backlog}, info, handler) })
	})
}

// A requestBacklog keeps the requests that a stream's first attempt receives until a primary admits
// the call, so that a second attempt can receive them too. The forwarded stream's window bounds it.
// It is safe for concurrent use, and a nil one keeps nothing.
type requestBacklog struct {
	receiving sync.WaitGroup // the goroutine of the first attempt that reads the client's stream

	mu        sync.Mutex // guards the fields below
	requests  []receivedRequest
	discarded bool
}

// receivedRequest is the result of one RecvMsg.
type receivedRequest struct {
	message []byte
	err     error
}

// beginReceiving records that the first attempt reads the client's stream until it calls stop.
func (b *requestBacklog) beginReceiving() (stop func()) {
	if b == nil {
		return func() {}
	}
	b.receiving.Add(1)
	return b.receiving.Done
}

// add keeps the result of a RecvMsg for a second attempt. None can follow if b is nil, or was
// discarded because a primary has admitted the call.
func (b *requestBacklog) add(message []byte, err error) {
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.discarded {
		b.requests = append(b.requests, receivedRequest{message, err})
	}
}

// discard frees the requests, because a primary has admitted the call. b is nil for a stream that
// cannot be repeated.
func (b *requestBacklog) discard() {
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.requests = nil
	b.discarded = true
}

func (b *requestBacklog) isDiscarded() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.discarded
}

// take removes the oldest request, if there is one.
func (b *requestBacklog) take() (r receivedRequest, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.requests) == 0 {
		return r, false
	}
	r = b.requests[0]
	b.requests[0] = receivedRequest{}
	b.requests = b.requests[1:]
	return r, true
}

// repeatedStream is a stock client's stream in its second attempt.
type repeatedStream struct {
	grpc.ServerStream
	backlog *requestBacklog
}

// RecvMsg implements grpc.ServerStream. It first returns the requests of the first attempt.
func (s *repeatedStream) RecvMsg(v any) error {
	r, ok := s.backlog.take()
	if !ok {
		// gRPC cannot interrupt the first attempt's RecvMsg, which therefore gets one more request.
		s.backlog.receiving.Wait()
		r, ok = s.backlog.take()
	}

	switch {
	case !ok:
		return s.ServerStream.RecvMsg(v)
	case r.err != nil:
		return r.err
	}
	return executor.Unmarshal(r.message, protocodec.MessageOf(v))
}
