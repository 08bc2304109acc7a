package node

import (
	"errors"
	"fmt"
	"io"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/member"
	"github.com/understudy-rpc/understudy/replica/internal/transfer"
)

// takeover performs a new primary's I/O from its election until it has selected the epoch's log.
type takeover struct {
	in    *incarnation
	t     *member.Takeover
	epoch orderstate.Epoch
}

// takeOver collects the order from peers and clients, selects the log, and serves as primary.
func (in *incarnation) takeOver(e electionResult) error {
	in.log.Info("elected", "epoch", e.Epoch, "from", e.Former.String())
	t, peers, err := in.m.BeginTakeover(e.Election)
	if err != nil {
		return err
	}
	to := &takeover{in, t, e.Epoch}
	for _, p := range peers {
		in.spawn(func() { to.prepareOrEvict(p) })
	}
	primary, err := to.reconcile()
	if errors.As(err, &in.n.behind) {
		in.log.Warn("log is stale; yielding to a peer instead of becoming primary", "err", err)
	}
	if err != nil {
		return err
	}
	return (&primaryLoop{in, primary}).run(in.n.clock(), e.event(), Failover{
		Group: in.n.group, From: e.Former.Name, To: in.self.Name, Epoch: uint64(e.Epoch), SuspectedAt: e.suspected,
		ElectedAt: e.at, PeersAnswered: t.PeersAnswered, SessionsAwaited: t.SessionsAwaited,
		SessionsTimedOut: t.SessionsTimedOut,
	})
}

// prepareOrEvict retries Prepare on an in-sync peer until it responds or must be evicted.
func (to *takeover) prepareOrEvict(m election.Member) {
	warned := false
	for began := to.in.m.RunTime(); to.in.ctx.Err() == nil; {
		err := to.prepare(m)
		if err == nil {
			return
		}
		if to.t.IsComplete() && (to.in.m.Status().Epoch > to.epoch || to.in.m.View().Epoch > uint64(to.epoch)) {
			return // this replica has handed over, or is deposed
		}
		if restarted, ok := to.t.RecoveredIncarnation(m); ok && to.adopt(m, restarted) == nil {
			m, began = restarted, to.in.m.RunTime()
			continue
		}
		waited, timeout := to.in.m.RunTime()-began, to.t.PeerTimeout(m)
		if waited > to.in.m.Timeouts().Recovery() && timeout > waited && !warned {
			warned = true
			to.in.log.Warn("waiting for an in-sync replica whose journal may be newer", "peer", m.String(),
				"err", err)
		}
		if timeout > to.in.m.Timeouts().Failure() && to.in.m.View().Epoch > uint64(to.epoch) { // deposed while waiting
			to.in.end(member.ErrDeposed)
			return
		}
		if waited > timeout && to.t.BeginForcing(m) {
			if to.in.setForced(to.in.ctx, to.epoch, true) != nil {
				to.in.end(member.ErrDeposed)
				return
			}
		}
		// A peer kept in-sync for MinInSync is retried until it answers, so that it keeps its
		// state.
		if behind := errors.Is(err, member.ErrPeerBehind); behind || waited > timeout && !to.t.Retain(m) {
			if to.t.IsComplete() {
				return
			}
			if behind {
				to.in.log.Warn("evicting a peer whose log is stale", "peer", m.String(), "err", err)
			} else {
				to.in.log.Info("evicting an unresponsive in-sync peer", "peer", m.String(), "err", err)
			}
			cause := fmt.Errorf("it did not take part in the takeover: %w", err)
			err = to.in.removeInSync(to.in.ctx, to.epoch, m)
			switch {
			case err == nil:
				to.in.m.RecordEviction(m, cause)
				to.t.FinishEviction(m)
				return
			case errors.Is(err, election.ErrDeposed):
				to.in.end(member.ErrDeposed)
			}
		}
		if to.in.pauseBeforeRetry(to.epoch, nil) != nil {
			return
		}
	}
}

// adopt replaces m in the in-sync set with the incarnation that recovered m's journal.
func (to *takeover) adopt(m, restarted election.Member) error {
	err := to.in.n.store.AddInSync(to.in.ctx, uint64(to.epoch), restarted)
	switch {
	case errors.Is(err, election.ErrDeposed):
		to.in.end(member.ErrDeposed)
	case err == nil:
		to.in.log.Info("in-sync peer restarted from its journal", "peer", m.String(), "incarnation", restarted.String())
		to.t.Adopt(m, restarted)
	}
	return err
}

var errPeerStalled = errors.New("replica: Prepare response stalled")

// prepare sends one Prepare request. The response may be large, so only a stall times out.
func (to *takeover) prepare(m election.Member) error {
	r, ok := to.in.m.View().Locate(m)
	if !ok {
		return errors.New("replica: peer is not registered")
	}
	peer, err := to.in.peers.client(r.PeerAddr)
	if err != nil {
		return err
	}
	ctx, timer, stop := transfer.WithStallTimer(to.in.ctx, to.in.m.Timeouts().Failure(), errPeerStalled)
	defer stop()
	stream, err := peer.Prepare(ctx, to.t.PrepareRequest())
	if err != nil {
		return err
	}
	for done := false; !done; {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return io.ErrUnexpectedEOF
		}
		if err != nil {
			return err
		}
		timer.Reset()
		if done, err = to.t.Receive(m, resp); err != nil {
			return err
		}
	}
	return nil
}

// reconcile waits until the log is selected. Meanwhile it asks every peer for ordered requests that
// this replica is missing (¶47).
func (to *takeover) reconcile() (*member.Primary, error) {
	var fetched []orderstate.MessageID
	for {
		primary, missing, err := to.t.Reconcile(fetched)
		if primary != nil || err != nil {
			return primary, err
		}
		for _, r := range to.t.Peers() {
			if err := to.in.fetch(to.in.ctx, r, missing); err != nil {
				to.in.log.Info("cannot fetch messages that the takeover needs from a peer",
					"from", r.Member.String(), "err", err)
			}
		}
		fetched = missing
	}
}
