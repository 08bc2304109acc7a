package node

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// incarnation is one life of a replica, from joining its group to being deposed or evicted: its
// goroutines, and what they are connected to. What it held is not carried into the next one.
type incarnation struct {
	n       *Node
	self    election.Member
	log     *logs.Logger
	machine *executor.Machine // the application in this life
	memory  *budget.Budget    // what it keeps in this life
	m       *member.Member
	guard   *poisonGuard

	ctx      context.Context // of this life
	end      context.CancelCauseFunc
	serveCtx context.Context // Serve's
	goroutines

	reg           election.Registration
	recovery      *member.Recovery // of who was in-sync, as was (D4); nil: it isn't one
	recoveredFrom uint64
	peers         *peers

	storeReads gapDetector // while it is the primary
	recovering atomic.Bool // it replays the journal of RecoverFrom
}

func newIncarnation(ctx context.Context, n *Node) *incarnation {
	memory := budget.New(n.config.MemoryLimit)
	in := &incarnation{
		n: n, self: election.Member{Name: n.config.Name, Incarnation: randomID()},
		machine: executor.New(n.app, memory), memory: memory, serveCtx: ctx, peers: newPeers(n),
	}
	in.log = n.log.With("replica", in.self.String())
	in.ctx, in.end = context.WithCancelCause(ctx)
	in.m = member.New(in.ctx, in.end, member.Config{
		Self: in.self, PeerAddr: n.peerAddr, Level: n.config.Level, Versions: n.config.Versions.String(),
		Build: n.config.Build, ProcessID: n.processID,
		MinInSync: n.config.MinInSync, MaxRequest: n.maxRequest,
		Metadata:        slices.Concat(n.config.Server.Metadata, []string{wire.ChainKey}),
		CheckCompatible: n.config.checkCompatible,
		Clock:           n.clock, Wall: n.wall, Log: in.log, Store: n.store, Executor: in.machine, Memory: memory,
		HasReadOnly: n.app.HasReadOnly(), Stats: &n.stats, Journal: n.config.Journal, AcceptDataLoss: n.config.AcceptDataLoss,
		Standby: n.config.Standby, Quarantine: &n.quarantine, Stateless: n.config.Stateless,
	})
	in.guard = &poisonGuard{in: in, history: n.crashes}
	in.machine.SetGuard(in.guard)
	in.machine.Verify = in.m.Verify
	in.machine.SetEffectLog(in.m)
	return in
}

func (in *incarnation) close() {
	in.end(errStopped)
	in.m.Close()
	in.peers.close()
	if in.reg != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(in.ctx), member.HeartbeatInterval)
		_ = in.reg.Close(ctx) // best effort: the lease expires by itself
		cancel()
	}
	in.spawn(in.machine.DrainStreams) // the next one has the same state
	in.awaitGoroutines()
}

// goroutines are those of a life. None is started once it is waited for their end.
type goroutines struct {
	mu     sync.Mutex // guards over
	closed bool
	wg     sync.WaitGroup
}

// goes starts one.
func (g *goroutines) spawn(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.wg.Go(f)
	}
}

// wait waits for their end.
func (g *goroutines) wait() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.wg.Wait()
}

// awaitGoroutines waits for those of an incarnation that has ended: a handler of the user's, or
// Restore, may hang. The next one can't begin before, since there is one state; but Serve ends when
// its context has.
func (in *incarnation) awaitGoroutines() {
	done := make(chan struct{})
	go func() {
		in.wait()
		in.m.CloseCheckpoint() // only now, because Restore may have been reading the checkpoint
		close(done)
	}()
	for warned := false; !closedWithin(member.HeartbeatTimeout, done); warned = true {
		if in.serveCtx.Err() != nil {
			return
		}
		if !warned {
			in.log.Warn("can't begin again while user code doesn't return", "method", in.n.app.Executing())
		}
	}
}

// later pauses before the next try, less long if another primary asks: if this replica acknowledges
// an epoch above epoch. It ends with the incarnation.
func (in *incarnation) pauseBeforeRetry(epoch orderstate.Epoch, err error) error {
	if err != nil {
		in.log.Info("can't stand for election yet", "error", err)
	}
	ctx, cancel := context.WithTimeout(in.ctx, member.ReconnectTimeout/2)
	defer cancel()
	in.m.AwaitEpoch(ctx, epoch+1)
	if in.ctx.Err() != nil {
		return context.Cause(in.ctx)
	}
	return nil
}

// pause waits for so long, or for the incarnation's end.
func (in *incarnation) pause(d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-in.ctx.Done():
		return context.Cause(in.ctx)
	}
}
