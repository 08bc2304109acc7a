package replica

import (
	"context"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// noted is the listener of Serve's, which notes when the server closes it: first of all that
// GracefulStop and Stop do.
type noted struct {
	net.Listener
	once   sync.Once
	closed chan struct{}
}

func newNoted(lis net.Listener) *noted { return &noted{Listener: lis, closed: make(chan struct{})} }

func (n *noted) isClosed() bool {
	select {
	case <-n.closed:
		return true
	default:
		return false
	}
}

// Close implements net.Listener.
func (n *noted) Close() error {
	n.once.Do(func() { close(n.closed) })
	return n.Listener.Close()
}

// drainServer lets replies that are being sent leave; streams of ours have ended with the
// incarnation. It says false of a server that doesn't end, because a handler hangs. Its timeouts
// start when no handler is running, or when Stop has no time left.
func (r *Replica) drainServer(s *grpc.Server) bool {
	done := make(chan struct{})
	go func() {
		s.GracefulStop()
		close(done)
	}()
	for r.stopMayWait() && (r.app.Executes() != "" || r.unreplicatedCalls.Load() > 0) {
		time.Sleep(stopPollInterval)
	}
	if endsWithin(member.Silence, done) {
		return true
	}
	go s.Stop() // may wait for handlers, too
	return endsWithin(member.Silence, done)
}

func endsWithin(d time.Duration, done <-chan struct{}) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-done:
		return true
	case <-timer.C:
		return false
	}
}

const (
	// stopReserve is the part of Stop's deadline that is kept for the handover and the shutdown.
	stopReserve      = 2 * time.Second
	stopPollInterval = 10 * time.Millisecond
)

// stopMayWait reports whether Stop was given a deadline that leaves time to wait for user code.
func (r *Replica) stopMayWait() bool {
	r.mu.Lock()
	ctx := r.stopCtx
	r.mu.Unlock()
	if ctx == nil || ctx.Err() != nil {
		return false
	}
	deadline, ok := ctx.Deadline()
	return ok && time.Until(deadline) > stopReserve
}

// withIdleTimeout returns a context that ends once busy has reported false for the whole timeout.
func withIdleTimeout(ctx context.Context, timeout time.Duration, busy func() bool) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(timeout, func() { cancel(context.DeadlineExceeded) })
	go func() {
		defer timer.Stop()
		for !endsWithin(stopPollInterval, ctx.Done()) {
			if busy() {
				timer.Reset(timeout)
			}
		}
	}()
	return ctx, func() { cancel(nil) }
}
