package transport

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/client"
)

// Flush waits until every one-way call that conn accepted before Flush has been executed or has
// failed. Call it before conn.Close, which abandons calls that are still queued.
//
// It returns a *FlushError if calls have failed since the previous Flush reported its result.
// Failures belong to the connection, not to a goroutine: Flush may be called concurrently, and
// every Flush that is in progress when a call fails reports that failure.
//
// Only ctx limits the wait. If it ends first, Flush returns the status DeadlineExceeded or
// Canceled; the calls stay queued, and a later Flush reports all failures. The status is DataLoss
// if the group may have lost calls that it had executed, and Canceled if conn is closed.
//
// Do not call Flush in a replicated handler. A handler's one-way calls go through its group's
// replicated outbox, not through this queue.
func Flush(ctx context.Context, conn *grpc.ClientConn) error {
	found, ok := serviceConns.Load(conn)
	if conn.GetState() == connectivity.Shutdown {
		return statusClosing()
	}
	if !ok {
		return nil
	}
	c := found.(*serviceConn)
	failed, err := c.home.client.Flush(ctx)
	if c.isSharded() && ctx.Err() == nil {
		for _, g := range c.openGroups() {
			for _, cl := range g.ownClients() {
				err = cmp.Or(cl.TakeOneWayLoss(), err)
			}
		}
	}
	err = c.statusOf(ctx, err)
	if failed > 0 {
		return &FlushError{Failed: failed, Err: err}
	}
	return err
}

// A FlushError reports one-way calls that failed after they were accepted. They are not retried.
// status.Code returns the code of Err.
type FlushError struct {
	// Failed is the number of calls that failed.
	Failed int
	// Err is the most recent failure, or the DataLoss error if there was one. To receive the result
	// of each call, give it the option grpc.OnFinish.
	Err error
}

// Error implements error.
func (e *FlushError) Error() string {
	return fmt.Sprintf("understudy: flush: %d one-way calls failed: %v", e.Failed, e.Err)
}

// Unwrap returns Err.
func (e *FlushError) Unwrap() error { return e.Err }

// invokeOneWay accepts a one-way call into the queue. ctx limits only the wait for capacity.
func (c *serviceConn) invokeOneWay(
	ctx context.Context, principal, method string, req any, conn *grpc.ClientConn, invoker grpc.UnaryInvoker,
	opts []grpc.CallOption,
) (err error) {
	defer func() {
		if err != nil { // for an accepted call, invoke runs the OnFinish callbacks
			_, finish := splitOnFinish(opts)
			for _, f := range finish {
				f(err)
			}
		}
	}()
	if ctx.Err() != nil {
		return statusCanceled(ctx, false, "the one-way call was not accepted")
	}
	if err := c.registerOneWay(conn); err != nil {
		return err
	}
	r := request{Request: client.Request{Method: method}, message: req, opts: opts}
	if err := r.encode(limitsOf(opts, conn.GetMethodConfig(method).MaxReqSize, nil)); err != nil {
		return err
	}

	// The caller may modify its arguments once this function returns. The copy is decoded from the
	// bytes that an ordinary call would send, because proto.Clone drops negative zero.
	copied := messageOf(r.message).ProtoReflect().New().Interface()
	if err := proto.Unmarshal(r.Message, copied); err != nil {
		return statusMarshal(err)
	}
	req = copied
	opts = withoutResultOptions(opts)
	md, _ := metadata.FromOutgoingContext(ctx)
	detached := metadata.NewOutgoingContext(context.WithoutCancel(ctx), md)

	dispatched := make(chan struct{})
	markDispatched := sync.OnceFunc(func() { close(dispatched) })
	call := &client.OneWay{Size: len(r.Message) + metadataSize(md) + len(principal)}
	call.Send = func() {
		err := statusExited(method) // reported only if an interceptor calls runtime.Goexit
		defer func() {
			markDispatched() // first, because finishOneWay may wait for earlier calls
			c.finishOneWay(call, method, err)
		}()
		ctx, cancel := context.WithCancel(detached)
		defer cancel()
		defer context.AfterFunc(c.lifecycle.ctx, cancel)()
		err = c.invoke(ctx, method, req, new(emptypb.Empty), conn, invoker, opts,
			caller{principal: principal, oneWay: call, queued: markDispatched})
	}
	if err := c.prepareOneWay(ctx, call, &r); err != nil {
		return err
	}
	started, err := c.home.client.Enqueue(ctx, call)
	if started && c.lifecycle.isReady() {
		// gRPC starts no RPC during Close. If the call can be sent now, hand it to gRPC before
		// returning, so that a Close that follows still delivers it.
		select {
		case <-dispatched:
		case <-ctx.Done():
		}
	}
	return c.statusOf(ctx, err)
}

// prepareOneWay waits briefly for a first session, and assigns the call to the lane of its slot.
//
// The calls of a lane are sent one at a time, so they keep their order when the slot moves. An
// unsharded service needs no lanes.
//
// The wait lets a Close that follows deliver the call, because Close delivers only calls that were
// sent. A group's session opens only after markCalled. The wait may also reveal that the service is
// sharded, so the session of the call's shard is then awaited too.
func (c *serviceConn) prepareOneWay(ctx context.Context, call *client.OneWay, r *request) error {
	// c.home is the only group of an unsharded service. c.unsharded.replaced is closed when a shard
	// map arrives, which ends the wait.
	if !c.isSharded() {
		c.home.markCalled()
		c.home.client.AwaitFirstSession(ctx, c.unsharded.replaced)
		if !c.isSharded() {
			return nil
		}
	}

	// Find the slot of the call's key (resolve), and the group that owns it (locate). needsLane
	// makes resolve wait for the key that the groups declare, because a guess could select the
	// wrong lane.
	limited, stop := c.withDefaultTimeout(ctx)
	defer stop()
	d := newDestination(r.Method, r.opts)
	d.message = r.Message
	d.needsLane = true
	if err := d.resolve(limited, c); err != nil {
		return err
	}
	g, err := d.locate(limited, c)
	if err != nil {
		return err
	}
	call.Routed = true // it keeps its place in the connection's queue, but the shard's client sends it
	call.Lane = d.slot
	call.Exclusive = d.slot == slotUnknown // it may belong to any lane
	g.markCalled()
	g.client.AwaitFirstSession(ctx, nil) // nil: no channel ends this wait early
	return nil
}

// registerOneWay starts to connect, without waiting, and lets Flush find the client.
func (c *serviceConn) registerOneWay(conn *grpc.ClientConn) error {
	if _, err := c.lifecycle.bind(conn); err != nil {
		return err
	}
	if !c.lifecycle.isOpen() {
		conn.Connect()
	}
	if conn.GetState() == connectivity.Shutdown {
		return statusClosing()
	}
	return c.register(conn)
}

// finishOneWay records the result of an accepted call.
func (c *serviceConn) finishOneWay(call *client.OneWay, method string, err error) {
	if err != nil {
		c.cfg.log.RateLimited(c.cfg.elapsed(), slog.LevelWarn, "one-way call failed", "method", method, "err", err)
		err = fmt.Errorf("%s: %w", method, err)
	}
	c.home.client.Finish(call, err)
}

// drainOneWay waits briefly for the one-way calls of a connection that is closing.
func (c *serviceConn) drainOneWay() {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	c.home.client.Drain(ctx)
}

func metadataSize(md metadata.MD) (size int) {
	for key, values := range md {
		for _, v := range values {
			size += len(key) + len(v)
		}
	}
	return size
}
