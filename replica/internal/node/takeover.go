package node

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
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

	var slowPredecessor string
	if e.isHandover() && in.m.HasSlowPrimary() {
		slowPredecessor = e.Former.Name
	}

	t, peers, err := in.m.BeginTakeover(e.Election)
	if err != nil {
		return err
	}

	to := &takeover{in, t, e.Epoch}
	for _, p := range peers {
		in.spawn(func() { to.prepareOrEvict(p) })
	}
	primary, err := to.reconcile()

	// As also saves the error, so that the next incarnation does not campaign against that peer.
	if errors.As(err, &in.n.behind) {
		in.log.During(logs.Outage).Warn("log is stale; yielding to a peer instead of becoming primary", "err", err)
	}
	if err != nil {
		return err
	}

	event := e.event(slowPredecessor != "")
	event.Reason += describeSessionWait(t)
	return (&primaryLoop{in, primary}).run(event, Failover{
		Group: in.n.group, From: e.Former.Name, To: in.self.Name, Epoch: uint64(e.Epoch), SuspectedAt: e.suspected,
		ElectedAt: e.at, PeersAnswered: t.PeersAnswered, SessionsAwaited: t.SessionsAwaited,
		SessionsTimedOut: t.SessionsTimedOut,
	}, slowPredecessor)
}

// prepareOrEvict runs during a takeover, once for each in-sync peer m. It sends Prepare, which
// makes the peer reject older epochs and report its log, which may be longer than this one. After
// each failure, act decides whether to retry or to continue without the peer.
func (to *takeover) prepareOrEvict(m election.Member) {
	in := to.in
	warned := false
	for began := in.m.RunTime(); in.ctx.Err() == nil; {
		err := to.prepare(m)
		if err == nil {
			return
		}

		w := to.t.PeerWait(m)
		w.Behind = errors.Is(err, member.ErrPeerBehind) // it lacks entries that this replica no longer has
		w.Waited = in.m.RunTime() - began

		// A wait that continues beyond the usual timeout may need an operator.
		isLongWait := w.Waited > w.Timeouts.Recovery() && w.Timeout() > w.Waited
		if isLongWait && !warned {
			warned = true
			in.log.During(logs.Outage).Warn(
				"waiting for an in-sync replica whose journal may be newer", "peer", m.String(), "err", err)
		}

		switch next := to.act(w, err); {
		case next.IsZero():
			// The takeover no longer needs this peer.
			return
		case next != m:
			// The peer has restarted from its journal, and its new incarnation gets a full timeout.
			m = next
			began = in.m.RunTime()
		case in.pauseBeforeRetry(to.epoch, nil) != nil:
			return
		}
	}
}

// act handles an in-sync peer whose Prepare has failed with cause during a takeover, by performing
// the actions that w chooses. It returns the member to send Prepare to next: the same peer, its new
// incarnation, or the zero value to stop.
func (to *takeover) act(w lifecycle.PeerWait, cause error) (next election.Member) {
	for {
		switch action := w.Next(); action {
		case lifecycle.AdoptPeer:
			// The peer has restarted from its journal, so its new incarnation can supply the log.
			if recovered, _ := w.Recovered(); to.adopt(w.Peer, recovered) == nil {
				return recovered
			}
			w.AdoptionFailed = true
		case lifecycle.Force:
			// An operator has given up the peer's writes. Record that before continuing without
			// them, because a successor must know of the loss too.
			loss := record.AcceptLoss{Before: w.Epoch, CallsLost: to.in.m.MarkForced(false)}
			w.Forced = to.in.acceptLoss(to.in.ctx, w.Epoch, loss) == nil
			if !w.Forced {
				to.in.end(member.ErrDeposed)
				return election.Member{}
			}
		case lifecycle.GiveUpPeer, lifecycle.EvictPeer:
			// GiveUpPeer means that the peer is silent. Retain keeps it in-sync if the group needs
			// its copy. Prepare is then retried, so that the peer keeps its state when it returns.
			// EvictPeer means that it is too far behind to catch up, so it is never retained.
			if action == lifecycle.GiveUpPeer && to.t.Retain(w.Peer) {
				return w.Peer
			}
			if to.t.IsComplete() { // the primary evicts failed peers from now on
				return election.Member{}
			}

			// Until the store has removed the peer, it can be elected. The takeover must keep
			// waiting for it, or it could later become primary without this epoch's writes.
			if !to.evict(w, cause) {
				return w.Peer
			}
			return election.Member{}
		case lifecycle.StepDown:
			// Another replica was elected during the wait.
			to.in.end(member.ErrDeposed)
			return election.Member{}
		case lifecycle.ForgetPeer:
			// This replica has served, and is no longer the primary.
			return election.Member{}
		default: // lifecycle.RetryPeer
			return w.Peer
		}
	}
}

// evict removes a peer from the in-sync set, and reports whether that has succeeded.
func (to *takeover) evict(w lifecycle.PeerWait, cause error) bool {
	if w.Behind {
		to.in.log.During(logs.Outage).Warn("evicting a peer whose log is stale", "peer", w.Peer.String(), "err", cause)
	} else {
		to.in.log.Info("evicting an unresponsive in-sync peer", "peer", w.Peer.String(), "err", cause)
	}
	err := to.in.removeInSync(to.in.ctx, to.epoch, w.Peer)
	switch {
	case err == nil:
		to.in.m.RecordEviction(w.Peer, fmt.Errorf("it did not take part in the takeover: %w", cause))
		to.t.FinishEviction(w.Peer)
	case errors.Is(err, election.ErrDeposed):
		to.in.end(member.ErrDeposed)
	}
	return err == nil
}

// adopt replaces m in the in-sync set with the incarnation that recovered m's journal.
func (to *takeover) adopt(m, restarted election.Member) error {
	if !to.t.BeginAdoption(m) {
		return errors.New("replica: the takeover no longer waits for the peer")
	}

	err := to.in.n.store.AddInSync(to.in.ctx, uint64(to.epoch), restarted)
	if election.IsUnknown(err) {
		pause := func() error { return to.in.pauseBeforeRetry(to.epoch, nil) }
		err = resolveAdoption(to.in.ctx, to.in.n.store, uint64(to.epoch), restarted, pause)
	}

	switch {
	case errors.Is(err, election.ErrDeposed):
		to.in.end(member.ErrDeposed)
	case err == nil:
		to.in.log.Info("in-sync peer restarted from its journal", "peer", m.String(), "incarnation", restarted.String())
		to.t.Adopt(m, restarted)
	}
	return err
}

// resolveAdoption is called when a takeover has tried to add m, a peer that has restarted from its
// journal, to the in-sync set, and the store has not responded. It repeats the write until the
// outcome is known or pause fails. It returns nil if the store lists m as in-sync.
//
// The takeover must not continue meanwhile. If the write committed unnoticed, the primary would not
// wait for m's acknowledgements, and m could later be elected without the acknowledged writes.
func resolveAdoption(
	ctx context.Context, store election.Election, epoch uint64, m election.Member, pause func() error,
) error {
	for {
		err := store.AddInSync(ctx, epoch, m)
		if err == nil || errors.Is(err, election.ErrDeposed) {
			return err
		}

		adoption := lifecycle.Adoption{Peer: m, Epoch: epoch, WriteErr: err}
		adoption.View, adoption.ReadErr = store.Read(ctx)
		if isKnown, err := adoption.Outcome(); isKnown {
			return err
		}

		if err := pause(); err != nil {
			return err
		}
	}
}

var errPeerStalled = errors.New("replica: Prepare response stalled")

// prepare sends one Prepare request. The response may be large, so only a stall times out.
func (to *takeover) prepare(m election.Member) error {
	r, ok := to.in.m.View().Locate(m)
	if !ok {
		return errors.New("replica: peer is not registered")
	}
	peer, err := to.in.peers.Client(r.PeerAddr)
	if err != nil {
		return err
	}

	meter := to.in.peers.Meter(r.PeerAddr)
	ctx, timer, stop := transfer.WithMeteredStallTimer(to.in.ctx, meter, to.in.m.Timeouts().Failure(), errPeerStalled)
	defer stop()
	stream, err := peer.Prepare(ctx, to.t.PrepareRequest(m))
	if err != nil {
		return err
	}

	// A response that ends early must not count as the peer's whole log.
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
