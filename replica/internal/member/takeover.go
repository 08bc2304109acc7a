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
type TakingOver struct {
	// What is reported of it, once N is fixed.
	PeersAnswered, SessionsAwaited, SessionsGivenUp int

	m        *Member
	former   *following // what it was, and holds
	election Election
	state    *orderstate.Takeover
	peers    others                      // in-sync, and not evicted
	peerLogs []peerLog                   // of the peers that have answered
	without  []string                    // names of those whose disks an operator has given up
	again    map[orderstate.Session]bool // asked to send all once more, and awaited; false: it has
	awaited  int                         // sessions that may answer before Reconcile looks at all of them again
}

// Election says how this replica came to lead.
type Election struct {
	Epoch     orderstate.Epoch
	View      election.State // after it
	Former    election.Member
	Authority time.Duration // up to when, by the clock: the view is a read that names this replica (R10)
	Saw       time.Duration // when, by the clock, this replica saw its own election
}

// takingOver is this replica as one that was elected, nil if it isn't.
func (m *Member) takingOver() *TakingOver {
	t, _ := m.role.(*TakingOver)
	return t
}

func (*TakingOver) public() Role                   { return TakesOver }
func (t *TakingOver) epoch() orderstate.Epoch      { return t.former.epoch() }
func (t *TakingOver) history() *orderstate.History { return t.former.history() }
func (t *TakingOver) stable() orderstate.OrderNum  { return t.former.stable() }
func (*TakingOver) wasInSync() bool                { return true }
func (t *TakingOver) others() others               { return t.peers }
func (t *TakingOver) logs() *following             { return t.former }

// over says whether N is fixed, or the life has ended.
func (t *TakingOver) over() bool { return t.m.role != role(t) }

// IsFixed says whether N is: who leads then evicts those that are gone.
func (t *TakingOver) IsFixed() bool {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	return t.over()
}

// answered: a session has acknowledged the epoch.
func (t *TakingOver) answered(s orderstate.Session) {
	t.hasAnswered(s)
	if t.awaited--; t.awaited <= 0 {
		t.m.after(moved{rare: true})
	}
}

// hasAnswered: it has, or was given up.
func (t *TakingOver) hasAnswered(s orderstate.Session) {
	t.state.SessionAnswered(s)
	if t.again[s] {
		t.again[s] = false
	}
}

// Elected is R12.1: S2 tells the sessions of its epoch, which fences S1. It returns the peers that
// are to be asked.
func (m *Member) Elected(e Election) (*TakingOver, []election.Member, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	f := m.following()
	if f == nil {
		return nil, nil, context.Cause(m.ctx)
	}
	t := &TakingOver{m: m, former: f, election: e, peers: others{}, again: map[orderstate.Session]bool{}}
	var peers []election.Member
	var ids []orderstate.Replica
	for _, other := range e.View.InSync { // who has handed over among them (R14)
		if other != m.Self {
			peers, ids = append(peers, other), append(ids, t.peers.add(other, inSync).id)
		}
	}
	if err := t.begin(ids); err != nil {
		return nil, nil, err
	}
	m.role, m.leader, m.fence = t, m.Self, e.View.Fence
	m.suspicion = nil
	for a := range m.sources.attached {
		a.newEpoch()
	}
	m.after(moved{rare: true})
	_, sessions := t.state.Waiting()
	t.SessionsAwaited = len(sessions)
	t.heard(sessions)
	return t, peers, nil
}

// begin begins the takeover: one of who has handed over waits for nobody (R14).
func (t *TakingOver) begin(peers []orderstate.Replica) (err error) {
	m, b, e := t.m, t.former.backup, t.election
	// At Stable peers are enough for what was ordered. But as long as a session may accept what S1
	// has read for it, nothing new may be ordered. And before a handover the level may have been a
	// lower one.
	waitForSessions := m.level() != understudy.Stable || m.Reads || e.View.First != 0
	m.recorded(e.View.Group) // from now on
	if e.View.First != 0 {
		if t.state, err = b.AcceptHandover(e.Epoch, orderstate.OrderNum(e.View.First), peers); err == nil {
			return nil
		}
		m.Log.Error("can't begin where the former primary has said, and asks everybody", "error", err)
	}
	if t.state, err = b.Elected(e.Epoch, peers, waitForSessions); err != nil {
		return err
	}
	for _, s := range b.History().Sessions() {
		if waitForSessions && b.Detached(s) {
			m.rarely(slog.LevelInfo, "doesn't wait for a session that it couldn't hear", "session", uint64(s))
		}
	}
	return nil
}

// Asks is what a peer is asked.
func (t *TakingOver) Asks() *pb.AnswerRequest {
	return &pb.AnswerRequest{
		Group: t.m.group, Mark: t.m.mark(),
		NewEpoch: newEpochToProto(t.election.Epoch, t.m.Self, t.election.View.Fence),
	}
}

// Take takes a part of a peer's answer, and says whether that was the last one.
func (t *TakingOver) Take(peer election.Member, resp *pb.AnswerResponse) (done bool, err error) {
	if resp.GetMark() != nil {
		return false, t.m.disown(peer, resp.GetMark())
	}
	announced, err := wire.RunsFromProto(resp.GetOrder())
	if err != nil {
		return false, err
	}
	runs := t.m.open(announced)
	if len(runs) < len(announced) { // what it knows isn't less by that
		return false, errors.New("replica: the peer's answer can't be read")
	}
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	if t.over() {
		return true, nil
	}
	if err := t.compareLogs(peer, resp); err != nil {
		return false, err
	}
	err = t.state.PeerKnows(wire.StartsFromProto(resp.GetStarts()), runs)
	switch {
	case errors.As(err, new(*orderstate.UnstableError)):
		return false, err // this replica's state is kept; the peer is asked again, or evicted
	case err != nil:
		t.m.end(err) // what the peers hold can't be merged: nothing that this replica does now would be right
		return false, err
	case resp.GetDone():
		t.state.PeerAnswered(replicaID(peer))
		if p := t.peers[replicaID(peer)]; p != nil {
			p.retained = false
		}
		t.m.after(moved{rare: true})
	}
	return resp.GetDone(), nil
}

// Evicted notes that a peer that didn't answer was taken out of in-sync.
func (t *TakingOver) Evicted(peer election.Member) {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	if !t.over() {
		t.state.Evicted(replicaID(peer))
		delete(t.peers, replicaID(peer))
	}
	t.m.after(moved{rare: true})
}

// Reconcile is R12.2 and 3: it waits for whom it must, fixes N, and makes this replica the primary.
// Before, it may return messages that are ordered, and that nobody has sent: they are to be fetched
// from the peers (¶47), and it is to be called again, with these.
func (t *TakingOver) Reconcile(fetched []orderstate.MessageID) (
	l *Leading, missing []orderstate.MessageID, err error,
) {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	left := t.state.Lacks(1)
	useless := len(fetched) > 0 && len(left) > 0 && left[0] == fetched[0]
	for {
		peers, sessions := t.state.Waiting()
		for s, isAwaited := range t.again {
			if isAwaited && !slices.Contains(sessions, s) {
				sessions = append(sessions, s)
			}
		}
		t.awaited = len(sessions)
		wait := t.giveUp(sessions)
		// also while sessions are waited for: one that is detached only as long as a message of its
		// is lacked
		if len(peers) == 0 && !useless {
			if missing := t.state.Lacks(FetchBatch); len(missing) > 0 {
				return nil, missing, nil
			}
		}
		if len(peers) == 0 && wait == 0 && !t.asksAgain() {
			break
		}
		useless = false
		if len(peers) > 0 {
			_ = t.m.rings(t.m.ctx, t.m.bells.changed, nil)
		} else {
			_ = t.m.awaitChange(t.m.ctx, max(wait, time.Millisecond))
		}
		if t.m.ctx.Err() != nil {
			return nil, nil, context.Cause(t.m.ctx)
		}
	}
	l, err = t.fix()
	return l, nil, err
}

// asksAgain begins the streams of sessions anew some of whose messages are ordered, and were
// dropped here for want of room (R12.2). The sources still have them, since they weren't
// acknowledged. It says false if there are none, or they have sent all again.
func (t *TakingOver) asksAgain() (asks bool) {
	for _, id := range t.state.Lacks(FetchBatch) {
		a := t.m.sources.bySession[id.Session]
		if _, asked := t.again[id.Session]; a != nil && a.dropped && !asked {
			t.again[id.Session], asks = true, true
			a.out.cut(errAgain)
		}
	}
	return asks
}

// Peers are where the in-sync peers are reached.
func (t *TakingOver) Peers() (peers []election.Replica) {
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
func (t *TakingOver) giveUp(sessions []orderstate.Session) time.Duration {
	passed := t.m.Clock() - t.election.Saw
	var wait time.Duration
	for _, s := range sessions {
		limit, hasStream := reconcileTimeout, t.m.sources.bySession[s] != nil
		if !hasStream {
			limit = Authority + margin
		}
		if passed > limit {
			t.m.rarely(slog.LevelInfo, "gave up a session", "session", uint64(s), "hasStream", hasStream)
			t.SessionsGivenUp++
			t.awaited--
			t.hasAnswered(s)
			continue
		}
		if left := limit - passed + time.Millisecond; wait == 0 || left < wait {
			wait = left
		}
	}
	return wait
}

// heard notes whose streams came up since the election: they have acknowledged it already.
func (t *TakingOver) heard(sessions []orderstate.Session) {
	for _, s := range sessions {
		if a := t.m.sources.bySession[s]; a != nil && a.acknowledged >= t.epoch() {
			t.state.SessionAnswered(s)
		}
	}
}

// fix fixes N, and makes this replica the primary (R12.3).
func (t *TakingOver) fix() (*Leading, error) {
	if err := t.checkFetched(); err != nil {
		return nil, err
	}
	primary, tail, err := t.state.Fix(t.m.pendingMax())
	if err != nil {
		return nil, err
	}
	t.PeersAnswered = t.peers.count((*peer).isAvailable)
	l := newLeading(t.m, primary, tail, t.peers)
	l.Roster.lastLoss = "no backup remained after the takeover from " + t.election.Former.Name
	l.authority = t.election.Authority // else the first replies would wait for another read
	for _, p := range t.peers {
		if p.retained {
			l.Roster.retain(p, errSilent)
		}
	}
	return l, nil
}
