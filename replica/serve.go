package replica

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/trust"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// This file has how a replica serves, and how it ends: by Stop, by the end of Serve's context, or
// by its server's own GracefulStop or Stop.

// Serve publishes the replica, joins the group (or makes it), and serves s on lis until ctx ends,
// or Stop is called, or GracefulStop or Stop of s, which end as Stop does; then it returns nil. If
// nobody else is in-sync by then, and a replica is joining, that one is waited for until the join
// succeeds or fails. Stop's ctx limits that wait. Without Stop, a replica that has a journal waits
// for at most 10 s. A handler, or Restore, that doesn't return within a second of
// the end is left behind, and Serve's error names it.
//
// It returns an error, too, when the replica can't be a member: a service of s that is neither
// registered through Registrar nor declared unreplicated, a server made without
// interceptor.ServerOptions, a name that a live replica has, another level than the group's, no
// etcd within 10 s. s may serve other listeners besides. When Serve returns, lis and the listener
// of Peers are closed. A replica that is deposed or evicted joins again by itself.
func (r *Replica) Serve(ctx context.Context, s *grpc.Server, lis net.Listener) error {
	callers := ctx
	ctx, stop := context.WithCancelCause(callers)
	defer stop(errStopped)
	r.mu.Lock()
	before, over := r.serving, r.over
	if !before && !over {
		r.serving, r.stop = true, stop
	}
	r.mu.Unlock()
	switch {
	case before:
		return errors.New("replica: Serve was called before")
	case over:
		_ = lis.Close()
		return nil
	}
	defer close(r.stopped)
	defer r.log.Flush(member.Heartbeat)
	defer r.release()
	defer lis.Close()

	if err := r.check(s); err != nil {
		return err
	}
	peerLis, err := r.listenPeers(lis)
	if err != nil {
		return err
	}
	defer peerLis.Close()
	if err := r.publish(lis.Addr(), peerLis.Addr()); err != nil {
		return err
	}
	if err := r.reach(ctx); err != nil {
		if ctx.Err() != nil { // it was stopped meanwhile
			return nil
		}
		return err
	}
	peerServer := newPeerServer(r, r.config.peerServerCreds)
	health := r.reportHealth()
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
		if in := r.current(); in != nil && !errors.Is(why, errAtOnce) {
			if !errors.Is(context.Cause(ctx), errStopped) { // Stop has waited already
				r.awaitsHeir(in)
			}
			in.resigns(r.stopMayWait)
			in.checkpointAndEnd(r.stopContext(), r.stopMayWait, func() { end(why) })
			journaling{in}.recordFinalWatermark(r.stopContext())
		}
		end(why)
	}()
	err = r.lives(life)
	end(errStopped)
	defer func() { <-checkpointed }() // the caller closes the journal next
	if err == nil && own.isClosed() { // a GracefulStop waits for the RPCs in flight, as long as they take
		select {
		case err = <-served:
		case <-ctx.Done():
		}
	}
	drained := r.drainServer(s)
	peerServer.Stop()
	if err == nil {
		err = r.errHangs(drained)
	}
	return err
}

// awaitsHeir lets a replica that joins have the state, if nobody else is in-sync, before this one
// goes without Stop.
func (r *Replica) awaitsHeir(in *incarnation) {
	ctx := in.ctx
	if r.hasJournal() { // otherwise a timeout would discard the only copy of the state
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, heirTimeout)
		defer cancel()
	}
	if in.m.AwaitHeir(ctx) && !r.hasJournal() {
		in.log.Error(ErrLastInSync.Error())
	}
}

const heirTimeout = 10 * time.Second

// release closes what was given to Join, and what that has made, however Serve ends, or without it.
func (r *Replica) release() {
	if r.config.peers != nil {
		_ = r.config.peers.Close()
	}
	if r.etcd != nil {
		_ = r.etcd.Close()
	}
}

// lives runs one incarnation after the other.
func (r *Replica) lives(ctx context.Context) error {
	for {
		in := newIncarnation(ctx, &r.env)
		r.mu.Lock()
		r.life.Store(in)
		close(r.lifeMade)
		r.lifeMade = make(chan struct{})
		r.mu.Unlock()
		err := in.run()
		pause := member.Reconnect
		var mismatch *MismatchError
		var taken *election.NameTakenError
		final := ctx.Err() != nil || errors.As(err, &mismatch) || errors.As(err, &taken) ||
			errors.As(err, new(startError)) || errors.As(err, new(journalError))
		if !final { // before it is closed, which waits for a Restore that hangs
			pause = r.lifeEnded(in, err)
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
func (r *Replica) reach(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	_, err := r.store.Read(ctx)
	if err == nil || trust.IsSuspect(err) { // what is suspect may make sense again
		return nil
	}
	if p, ok := r.config.store.(interface{ Problem(context.Context) error }); ok {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
		if why := p.Problem(ctx); why != nil {
			return fmt.Errorf("replica: the election store doesn't answer: %w: %w", err, why)
		}
	}
	return fmt.Errorf("replica: the election store doesn't answer: %w", err)
}

// check refuses services that would be executed by one replica only.
func (r *Replica) check(s *grpc.Server) error {
	maxRequest, err := checkLimits(s)
	if err != nil {
		return err
	}
	r.maxRequest = maxRequest
	services := s.GetServiceInfo()
	_, connected := services[pb.Connection_ServiceDesc.ServiceName]
	switch {
	case r.served.unfit != nil:
		return r.served.unfit
	case len(r.served.services) > 0 && !connected:
		return errors.New(
			"replica: the services are registered on another server: Serve takes the one that was given to Registrar",
		)
	case len(r.served.services) > 0 && !r.served.optioned.Load():
		return errors.New(
			"replica: the server was made without interceptor.ServerOptions: give what that returns for this " +
				"replica to grpc.NewServer",
		)
	}
	for name := range services {
		if !r.served.services[name] && !r.config.unreplicated[name] {
			return fmt.Errorf(
				"replica: service %s is neither registered through Replica.Registrar nor declared with "+
					"replica.Unreplicated", name,
			)
		}
	}
	if len(r.served.services) == 0 {
		r.log.Warn("no service is registered, so nobody can call anything: use Replica.Registrar")
	}
	return nil
}

// listenPeers returns the replicas' own listener. In plaintext it must not be reachable from
// elsewhere, unless the user says so.
func (r *Replica) listenPeers(lis net.Listener) (net.Listener, error) {
	peers := r.config.peers
	if peers == nil {
		host, _, err := net.SplitHostPort(lis.Addr().String())
		if err != nil {
			return nil, fmt.Errorf(
				"replica: no listener for the replicas can be derived from %s: give one with replica.Peers", lis.Addr(),
			)
		}
		if peers, err = net.Listen("tcp", net.JoinHostPort(host, "0")); err != nil {
			return nil, fmt.Errorf("replica: the replicas' own listener: %w", err)
		}
	}
	if r.config.peerServerCreds == nil && !r.config.insecurePeers && !loopback(peers.Addr()) {
		_ = peers.Close()
		return nil, fmt.Errorf(
			"replica: the replicas' own listener %s can be reached from elsewhere: give mutual TLS with "+
				"replica.Peers, or accept plaintext with replica.InsecurePeers", peers.Addr(),
		)
	}
	return peers, nil
}

// ErrLastInSync is Stop's error when the replica was the last one in-sync, without a journal: the
// group's state, which is in memory, is gone with it, and the group is down.
var ErrLastInSync = errors.New("replica: the last in-sync replica has stopped, and with it goes the group's state")

// Stop ends Serve: the replica withdraws, its streams are cut, replies on their way leave, and
// Serve returns. If it led, it hands over first, as Handover does, for half a second at most: no
// call fails, nor is one lost. With a ctx that has ended it goes at once, and another in-sync
// replica takes over, as if this one had died. Stop waits for the end of Serve within ctx; calling
// it again is harmless. Before Serve, it releases what Join has made, and Serve then returns nil at
// once.
//
// If ctx has a deadline, a running turn, its side effects and unary calls of unreplicated services
// may take until 2 s before it. Without one, they are abandoned after about a second.
//
// A replica with a journal then writes a checkpoint, so that the next release has nothing to
// replay. It abandons the checkpoint when ctx ends, or after 20 s if ctx has no deadline.
//
// The last in-sync replica of a group has nobody who takes over. As long as another one is joining,
// Stop waits for that, within ctx; then it stops all the same, and its error is ErrLastInSync.
func (r *Replica) Stop(ctx context.Context) error {
	r.mu.Lock()
	stop, serving, over := r.stop, r.serving, r.over
	r.over, r.stopCtx = r.over || !serving, ctx
	r.mu.Unlock()
	if !serving {
		if !over {
			r.release()
			close(r.stopped)
		}
		return nil
	}
	var last error
	if in := r.current(); in != nil && in.m.AwaitHeir(ctx) && !r.hasJournal() {
		last = ErrLastInSync
	}
	why := errStopped
	if ctx.Err() != nil {
		why = errAtOnce
	}
	stop(why)
	select {
	case <-r.stopped:
		return last
	case <-ctx.Done():
		if last != nil {
			return fmt.Errorf("%w (%w)", last, ctx.Err())
		}
		return ctx.Err()
	}
}

// errHangs is Serve's error when it has ended without user code that doesn't return.
func (r *Replica) errHangs(drained bool) error {
	switch m := r.app.Executes(); {
	case m != "":
		return fmt.Errorf("replica: Serve has ended while %s didn't return", m)
	case !drained:
		return errors.New("replica: Serve has ended while a handler of the server's didn't return")
	}
	return nil
}

// lifeEnded notes how an incarnation has ended that another one will follow, and says when that
// begins: soon if this one was a member; the pause doubles with each failure to join.
func (r *Replica) lifeEnded(in *incarnation, because error) (pause time.Duration) {
	joined := in.m.Status().Joined
	failed := r.joins.ended(joined, because)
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
