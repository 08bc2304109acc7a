package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// Serve runs the node and serves s on lis until the node stops.
func (n *Node) Serve(ctx context.Context, s *grpc.Server, lis net.Listener) error {
	callers := ctx
	ctx, stop := context.WithCancelCause(callers)
	defer stop(errStopped)
	n.mu.Lock()
	before, over := n.serving, n.over
	if !before && !over {
		n.serving, n.stop = true, stop
		n.Server.CloseRegistration(stop)
	}
	n.mu.Unlock()
	switch {
	case before:
		return errors.New("replica: Serve was called before")
	case over:
		_ = lis.Close()
		return nil
	}
	defer close(n.stopped)
	defer n.log.Flush(member.Heartbeat)
	defer n.release()
	defer lis.Close()

	var err error
	if n.maxRequest, err = n.Server.Check(s); err != nil {
		return err
	}
	peerLis, err := n.listenPeers(lis)
	if err != nil {
		return err
	}
	defer peerLis.Close()
	if err := n.publish(lis.Addr(), peerLis.Addr()); err != nil {
		return err
	}
	if err := n.reach(ctx); err != nil {
		if ctx.Err() != nil { // it was stopped meanwhile
			return nil
		}
		return err
	}
	peerServer := newPeerServer(n, n.config.PeerServerCreds)
	health := n.reportHealth()
	defer health.end()
	peersServed, served := make(chan error, 1), make(chan error, 1)
	own := newNoted(lis)
	go func() { peersServed <- peerServer.Serve(peerLis) }()
	go func() { served <- s.Serve(own) }()
	life, end := context.WithCancelCause(context.WithoutCancel(ctx))
	defer end(errStopped)
	checkpointed := make(chan struct{})
	go func() {
		defer close(checkpointed)
		why := errStopped
		select {
		case err := <-peersServed:
			why = err
		case <-own.closed: // the server stops, and lets us know no other way; or its listener has failed
		case <-ctx.Done():
			if cause := context.Cause(ctx); cause != context.Cause(callers) { // which is the caller's own affair
				why = cause
			}
		case <-life.Done():
		}
		health.end()
		if in := n.current(); in != nil && !errors.Is(why, errAtOnce) {
			if !errors.Is(context.Cause(ctx), errStopped) { // Stop has waited already
				n.awaitsHeir(in)
			}
			in.resigns(n.stopMayWait)
			in.checkpointAndEnd(n.stopContext(), n.stopMayWait, func() { end(why) })
			in.recordFinalWatermark(n.stopContext())
		}
		end(why)
	}()
	err = n.lives(life)
	end(errStopped)
	defer func() { <-checkpointed }() // the caller closes the journal next
	if err == nil && own.isClosed() { // a GracefulStop waits for the RPCs in flight, as long as they take
		select {
		case err = <-served:
		case <-ctx.Done():
		}
	}
	drained := n.drainServer(s)
	peerServer.Stop()
	if err == nil {
		err = n.errHangs(drained)
	}
	return err
}

// lives runs one incarnation after the other.
func (n *Node) lives(ctx context.Context) error {
	for {
		in := newIncarnation(ctx, n)
		n.life.Store(in)
		n.Server.SetMember(in.m)
		err := in.run()
		pause := member.Reconnect
		var mismatch *MismatchError
		var taken *election.NameTakenError
		final := ctx.Err() != nil || errors.As(err, &mismatch) || errors.As(err, &taken) ||
			errors.As(err, new(startError)) || errors.As(err, new(journalError))
		if !final { // before it is closed, which waits for a Restore that hangs
			pause = n.lifeEnded(in, err)
		}
		in.close()
		switch {
		case ctx.Err() != nil:
			if cause := context.Cause(ctx); cause != nil && !errors.Is(cause, errStopped) &&
				!errors.Is(cause, context.Canceled) && !errors.Is(cause, context.DeadlineExceeded) {
				return cause
			}
			return nil
		case final:
			return err
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
	}
}

// reach notices early that there is no etcd.
func (n *Node) reach(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	_, err := n.store.Read(ctx)
	if err == nil || storeguard.IsSuspect(err) { // what is suspect may make sense again
		return nil
	}
	if p, ok := n.config.Store.(interface{ Problem(context.Context) error }); ok {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
		if why := p.Problem(ctx); why != nil {
			return fmt.Errorf("replica: the election store doesn't answer: %w: %w", err, why)
		}
	}
	return fmt.Errorf("replica: the election store doesn't answer: %w", err)
}

// lifeEnded notes how an incarnation has ended that another one will follow, and says when that
// begins: soon if this one was a member; the pause doubles with each failure to join.
func (n *Node) lifeEnded(in *incarnation, because error) (pause time.Duration) {
	joined := in.m.Status().Joined
	failed := n.joins.ended(joined, because)
	pause = rejoinBackoff(failed)
	if joined {
		in.log.Info("beginning again as a new incarnation", "because", because)
		return pause
	}
	level := slog.LevelWarn
	if failed >= joinTroubles {
		level = slog.LevelError
	}
	in.log.Log(in.ctx, level, "can't join the group, beginning again as a new incarnation", "because", because,
		"failures", failed, "in", pause)
	return pause
}
