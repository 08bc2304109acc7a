package transport

import (
	"context"
	"errors"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/understudy-rpc/understudy/internal/locator"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/transport/internal/route"
)

// lifecycle tracks the one-time events of a serviceConn:
//
//	bound    the resolver or the first call has identified the ClientConn
//	opened   gRPC has built the resolver
//	ready    our balancer has received the first list of replicas
//	failed   a configuration error fails every call
//	closed   the ClientConn is closed
//
// Its methods are safe for concurrent use and do not block.
type lifecycle struct {
	ctx    context.Context // done once failed or closed
	cancel context.CancelCauseFunc
	bound  chan struct{} // closed when conn is set
	ready  chan struct{} // closed once ready or failed
	log    *logs.Logger

	mu     sync.Mutex       // guards the fields below
	conn   *grpc.ClientConn // nil until bound
	opened bool
	failed error // the status that every call returns
}

func newLifecycle(log *logs.Logger) *lifecycle {
	l := &lifecycle{bound: make(chan struct{}), ready: make(chan struct{}), log: log}
	l.ctx, l.cancel = context.WithCancelCause(context.Background())
	return l
}

var errReused = errors.New(
	"transport: cannot identify the ClientConn, so its options serve only one connection; " +
		"create options for each connection, and add ConnOptions",
)

// bind records conn on first use and reports whether the client is ready. It returns a status error
// if the client has failed, is closed, or is bound to another ClientConn.
func (l *lifecycle) bind(conn *grpc.ClientConn) (ready bool, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case l.conn != nil && l.conn != conn:
		l.failLocked(errReused)
		return false, statusMisused(errReused)
	case l.failed != nil:
		return false, l.failed
	case l.conn == nil:
		// Validate the original target, because the resolver sees it only after URL parsing.
		if _, err := locator.Parse(route.Scheme, conn.Target()); err != nil {
			l.failLocked(err)
			return false, l.failed
		}
		l.conn = conn
		close(l.bound)
	}
	if l.ctx.Err() != nil {
		return false, statusClosing()
	}
	return l.isReady(), nil
}

// clientConn returns the connection that the client serves, or nil until it is bound.
func (l *lifecycle) clientConn() *grpc.ClientConn {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.conn
}

// open records that gRPC has built the resolver. A second call fails the client.
func (l *lifecycle) open() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	opened := l.opened
	l.opened = true
	switch {
	case l.failed != nil:
		return l.failed
	case opened:
		l.failLocked(errReused)
		return errReused
	}
	return nil
}

func (l *lifecycle) isOpen() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.opened
}

// markReady records that our balancer has received the replicas.
func (l *lifecycle) markReady() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.isReady() {
		close(l.ready)
	}
}

func (l *lifecycle) isReady() bool {
	select {
	case <-l.ready:
		return true
	default:
		return false
	}
}

// hasPolicy reports whether our balancer received the published replicas. It also returns true
// after failure or shutdown, when that no longer matters.
func (l *lifecycle) hasPolicy() bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.isReady() || l.ctx.Err() != nil {
		return true
	}
	return l.conn != nil && l.conn.GetState() == connectivity.Shutdown
}

// fail makes all calls fail permanently with a configuration error.
func (l *lifecycle) fail(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.failLocked(err)
}

func (l *lifecycle) failLocked(err error) {
	if l.failed != nil {
		return
	}
	l.failed = statusMisused(err)
	l.log.Error("connection is misconfigured; all calls will fail", "err", err)
	if !l.isReady() {
		close(l.ready)
	}
	l.cancel(err)
}

// err returns the status for calls on a failed or closed client, and otherwise nil.
func (l *lifecycle) err() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case l.failed != nil:
		return l.failed
	case l.ctx.Err() != nil:
		return statusClosing()
	}
	return nil
}

// failure is like err, but returns nil for a client that was only closed.
func (l *lifecycle) failure() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.failed
}
