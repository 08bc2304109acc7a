package member

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// TakingOver is a backup that was elected: R12, until N is fixed.
type Takeover struct {
	// What is reported of it, once N is fixed.
	PeersAnswered, SessionsAwaited, SessionsTimedOut int

	m         *Member
	former    *backup // what it was, and holds
	election  Election
	state     *orderstate.Takeover
	peers     peerSet                     // in-sync, and not evicted
	peerLogs  []peerLog                   // of the peers that have answered
	abandoned []string                    // names of those whose disks an operator has given up
	resending map[orderstate.Session]bool // asked to send all once more, and awaited; false: it has
	awaited   int                         // sessions that may answer before Reconcile looks at all of them again
}

// Election says how this replica came to lead.
type Election struct {
	Epoch       orderstate.Epoch
	View        election.State // after it
	Former      election.Member
	LeaseExpiry time.Duration // up to when, by the clock: the view is a read that names this replica (R10)
	ObservedAt  time.Duration // when, by the clock, this replica saw its own election
}

// takingOver is this replica as one that was elected, nil if it isn't.
func (m *Member) takeover() *Takeover {
	t, _ := m.role.(*Takeover)
	return t
}

func (*Takeover) public() Role                   { return RoleTakingOver }
func (t *Takeover) epoch() orderstate.Epoch      { return t.former.epoch() }
func (t *Takeover) history() *orderstate.History { return t.former.history() }
func (t *Takeover) stable() orderstate.OrderNum  { return t.former.stable() }
func (*Takeover) wasInSync() bool                { return true }
func (t *Takeover) peerSet() peerSet             { return t.peers }
func (t *Takeover) asBackup() *backup            { return t.former }

// over says whether N is fixed, or the life has ended.
func (t *Takeover) isOver() bool { return t.m.role != role(t) }

// IsFixed says whether N is: who leads then evicts those that are gone.
func (t *Takeover) IsComplete() bool {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	return t.isOver()
}

// answered: a session has acknowledged the epoch.
func (t *Takeover) handleSessionAck(s orderstate.Session) {
	t.markAnswered(s)
	if t.awaited--; t.awaited <= 0 {
		t.m.notify(changes{state: true})
	}
}

// hasAnswered: it has, or was given up.
func (t *Takeover) markAnswered(s orderstate.Session) {
	t.state.FinishSession(s)
	if t.resending[s] {
		t.resending[s] = false
	}
}

// Elected is R12.1: S2 tells the sessions of its epoch, which fences S1. It returns the peers that
// are to be asked.
func (m *Member) BeginTakeover(e Election) (*Takeover, []election.Member, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	bk := m.backup()
	if bk == nil {
		return nil, nil, context.Cause(m.ctx)
	}
	t := &Takeover{m: m, former: bk, election: e, peers: peerSet{}, resending: map[orderstate.Session]bool{}}
	var peers []election.Member
	var ids []orderstate.Replica
	for _, other := range e.View.InSync { // who has handed over among them (R14)
		if other != m.Self {
			peers, ids = append(peers, other), append(ids, t.peers.add(other, stageInSync).id)
		}
	}
	if err := t.begin(ids); err != nil {
		return nil, nil, err
	}
	m.role, m.knownPrimary, m.fence = t, m.Self, e.View.InSyncRevision
	m.suspicion = nil
	for cs := range m.clients.attached {
		cs.sendNewEpoch()
	}
	m.notify(changes{state: true})
	_, sessions := t.state.Waiting()
	t.SessionsAwaited = len(sessions)
	t.markAcknowledged(sessions)
	return t, peers, nil
}

// begin begins the takeover: one of who has handed over waits for nobody (R14).
func (t *Takeover) begin(peers []orderstate.Replica) (err error) {
	m, b, e := t.m, t.former.state, t.election
	// At Stable peers are enough for what was ordered. But as long as a session may accept what S1
	// has read for it, nothing new may be ordered. And before a handover the level may have been a
	// lower one.
	waitForSessions := m.level() != understudy.Stable || m.HasReadOnly || e.View.FirstOrderNum != 0
	m.applyGroupRecord(e.View.Group) // from now on
	if e.View.FirstOrderNum != 0 {
		if t.state, err = b.AcceptHandover(e.Epoch, orderstate.OrderNum(e.View.FirstOrderNum), peers); err == nil {
			return nil
		}
		m.Log.Error("can't begin where the former primary has said, and asks everybody", "error", err)
	}
	if t.state, err = b.BeginTakeover(e.Epoch, peers, waitForSessions); err != nil {
		return err
	}
	for _, s := range b.History().Sessions() {
		if waitForSessions && b.Detached(s) {
			m.logThrottled(slog.LevelInfo, "doesn't wait for a session that it couldn't hear", "session", uint64(s))
		}
	}
	return nil
}

// Asks is what a peer is asked.
func (t *Takeover) PrepareRequest() *pb.PrepareRequest {
	return &pb.PrepareRequest{
		Group: t.m.group, StoreVersion: t.m.storeVersion(),
		NewEpoch: newEpochToProto(t.election.Epoch, t.m.Self, t.election.View.InSyncRevision),
	}
}

// Take takes a part of a peer's answer, and says whether that was the last one.
func (t *Takeover) Receive(peer election.Member, resp *pb.PrepareResponse) (done bool, err error) {
	if resp.GetStoreVersion() != nil {
		return false, t.m.abandonStaleElection(peer, resp.GetStoreVersion())
	}
	announced, err := wire.RunsFromProto(resp.GetOrder())
	if err != nil {
		return false, err
	}
	runs := t.m.verifyRuns(announced)
	if len(runs) < len(announced) { // what it knows isn't less by that
		return false, errors.New("replica: the peer's answer can't be read")
	}
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	if t.isOver() {
		return true, nil
	}
	if err := t.compareLogs(peer, resp); err != nil {
		return false, err
	}
	err = t.state.MergePeer(wire.StartsFromProto(resp.GetStarts()), runs)
	switch {
	case errors.As(err, new(*orderstate.UnstableError)):
		return false, err // this replica's state is kept; the peer is asked again, or evicted
	case err != nil:
		t.m.end(err) // what the peers hold can't be merged: nothing that this replica does now would be right
		return false, err
	case resp.GetDone():
		t.state.FinishPeer(replicaID(peer))
		if p := t.peers[replicaID(peer)]; p != nil {
			p.retained = false
		}
		t.m.notify(changes{state: true})
	}
	return resp.GetDone(), nil
}

// Evicted notes that a peer that didn't answer was taken out of in-sync.
func (t *Takeover) FinishEviction(peer election.Member) {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	if !t.isOver() {
		t.state.RemovePeer(replicaID(peer))
		delete(t.peers, replicaID(peer))
	}
	t.m.notify(changes{state: true})
}

// Reconcile is R12.2 and 3: it waits for whom it must, fixes N, and makes this replica the primary.
// Before, it may return messages that are ordered, and that nobody has sent: they are to be fetched
// from the peers (¶47), and it is to be called again, with these.
func (t *Takeover) Reconcile(fetched []orderstate.MessageID) (
	pr *Primary, missing []orderstate.MessageID, err error,
) {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	left := t.state.Missing(1)
	fetchFailed := len(fetched) > 0 && len(left) > 0 && left[0] == fetched[0]
	for {
		peers, sessions := t.state.Waiting()
		for s, isAwaited := range t.resending {
			if isAwaited && !slices.Contains(sessions, s) {
				sessions = append(sessions, s)
			}
		}
		t.awaited = len(sessions)
		wait := t.timeOutSessions(sessions)
		// also while sessions are waited for: one that is detached only as long as a message of its
		// is lacked
		if len(peers) == 0 && !fetchFailed {
			if missing := t.state.Missing(FetchBatch); len(missing) > 0 {
				return nil, missing, nil
			}
		}
		if len(peers) == 0 && wait == 0 && !t.requestResend() {
			break
		}
		fetchFailed = false
		if len(peers) > 0 {
			_ = t.m.awaitSignal(t.m.ctx, t.m.signals.changed, nil)
		} else {
			_ = t.m.awaitChange(t.m.ctx, max(wait, time.Millisecond))
		}
		if t.m.ctx.Err() != nil {
			return nil, nil, context.Cause(t.m.ctx)
		}
	}
	pr, err = t.complete()
	return pr, nil, err
}

// asksAgain begins the streams of sessions anew some of whose messages are ordered, and were
// dropped here for want of room (R12.2). The sources still have them, since they weren't
// acknowledged. It says false if there are none, or they have sent all again.
func (t *Takeover) requestResend() (requested bool) {
	for _, id := range t.state.Missing(FetchBatch) {
		cs := t.m.clients.bySession[id.Session]
		if _, asked := t.resending[id.Session]; cs != nil && cs.dropped && !asked {
			t.resending[id.Session], requested = true, true
			cs.out.cancel(errResend)
		}
	}
	return requested
}

// Peers are where the in-sync peers are reached.
func (t *Takeover) Peers() (peers []election.Replica) {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	for _, p := range t.peers {
		if r, ok := registered(t.m.view, p.member); ok && !p.retained {
			peers = append(peers, r)
		}
	}
	return peers
}

// giveUp gives up the sessions whose time is over, and returns how long the others may take: 0 when
// there are none. A session without a stream has A + margin since S2 saw its own election: no reply
// of S1 is accepted after that (R10). Any other has the reconcile timeout.
func (t *Takeover) timeOutSessions(sessions []orderstate.Session) time.Duration {
	passed := t.m.Clock() - t.election.ObservedAt
	var wait time.Duration
	for _, s := range sessions {
		limit, hasStream := reconcileTimeout, t.m.clients.bySession[s] != nil
		if !hasStream {
			limit = LeaseDuration + leaseMargin
		}
		if passed > limit {
			t.m.logThrottled(slog.LevelInfo, "gave up a session", "session", uint64(s), "hasStream", hasStream)
			t.SessionsTimedOut++
			t.awaited--
			t.markAnswered(s)
			continue
		}
		if left := limit - passed + time.Millisecond; wait == 0 || left < wait {
			wait = left
		}
	}
	return wait
}

// heard notes whose streams came up since the election: they have acknowledged it already.
func (t *Takeover) markAcknowledged(sessions []orderstate.Session) {
	for _, s := range sessions {
		if cs := t.m.clients.bySession[s]; cs != nil && cs.acknowledged >= t.epoch() {
			t.state.FinishSession(s)
		}
	}
}

// fix fixes N, and makes this replica the primary (R12.3).
func (t *Takeover) complete() (*Primary, error) {
	if err := t.checkFetched(); err != nil {
		return nil, err
	}
	primary, tail, err := t.state.Complete(t.m.pendingMax())
	if err != nil {
		return nil, err
	}
	t.PeersAnswered = t.peers.count((*peer).isAvailable)
	pr := newPrimary(t.m, primary, tail, t.peers)
	pr.Tracker.lastLoss = "no backup remained after the takeover from " + t.election.Former.Name
	pr.leaseExpiry = t.election.LeaseExpiry // else the first replies would wait for another read
	for _, p := range t.peers {
		if p.retained {
			pr.Tracker.retain(p, errHeartbeatTimeout)
		}
	}
	return pr, nil
}
