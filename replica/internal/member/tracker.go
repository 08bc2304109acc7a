package member

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/membership"
)

// stage is a peer's progress towards the in-sync set.
type stage int

const (
	stageEmpty    stage = iota // connected, without a state
	stageRestored              // has restored its snapshot
	stageRequired              // must acknowledge entries, but cannot be elected yet
	stageAdding                // the write that adds it to the in-sync set may have committed
	stageInSync
)

// isMember reports whether etcd may list the peer as in-sync.
func (s stage) isMember() bool { return s >= stageAdding }

// isRequired reports whether entries need the peer's acknowledgement to become stable.
func (s stage) isRequired() bool { return s >= stageRequired }

// peer is the primary's record of a replica that is connected or may be in-sync. Guarded by mu.
type peer struct {
	member          election.Member
	id              orderstate.Replica
	process         uint64 // Config.ProcessID of the peer; 0 until it has connected
	stage           stage
	evictionUnknown bool          // an eviction with an unknown outcome may still commit
	lost            time.Duration // when its stream ended; 0 if it has had none in this epoch
	stream          *BackupStream // nil while disconnected

	echo      time.Duration // the newest stamp that it has echoed; 0 if none
	rtt       time.Duration // estimated round-trip time
	wall      clock.Reading // its wall clock, as it last reported
	pinged    bool          // it has pinged the primary since its stream ended
	expiredAt time.Duration // since when it has been connected without a registration, or 0

	standing membership.Standing // as it last reported

	inEpoch  bool // it has sent an acknowledgement in this epoch
	retained bool // it has failed, but evicting it would violate MinInSync
	evicting bool // the latest CheckMembers selected it for eviction
	revoked  bool // it is retained, but no longer in etcd's in-sync set
}

// peerSet holds the other replicas. During a takeover it holds only the in-sync ones.
type peerSet map[orderstate.Replica]*peer

// replicaID returns the identifier of a member in acknowledgements and required sets.
func replicaID(m election.Member) orderstate.Replica { return orderstate.Replica(m.String()) }

func (ps peerSet) add(m election.Member, s stage) *peer {
	p := &peer{member: m, id: replicaID(m), stage: s}
	ps[p.id] = p
	return p
}

// members returns the number of peers that may be in-sync.
func (ps peerSet) members() int {
	return ps.count(func(p *peer) bool { return p.stage.isMember() })
}

// hasLeft reports whether an in-sync peer has disconnected and deregistered, usually after a
// graceful stop. That incarnation never returns. A peer that kept replicating without a
// registration has only lost access to the store.
func (p *peer) hasLeft(view election.State) bool {
	if p.expiredAt != 0 && p.lost-p.expiredAt > PollInterval {
		return false
	}
	r, _ := view.Replica(p.member.Name)
	return p.stage == stageInSync && p.stream == nil && p.lost != 0 && r.Member != p.member && view.IsInSync(p.member)
}

// trackRegistration maintains expiredAt.
func (p *peer) trackRegistration(view election.State, now time.Duration) {
	if _, ok := registered(view, p.member); ok {
		p.expiredAt = 0
	} else if p.expiredAt == 0 && p.stream != nil {
		p.expiredAt = now
	}
}

// wake makes every backup stream send its next message immediately.
func (ps peerSet) wake() {
	for _, p := range ps {
		if p.stream != nil {
			signal(p.stream.out.wake)
		}
	}
}

func (ps peerSet) count(match func(*peer) bool) (n int) {
	for _, p := range ps {
		if match(p) {
			n++
		}
	}
	return n
}

func (ps peerSet) contains(match func(*peer) bool) bool { return ps.count(match) > 0 }

// mayBeEvicted reports whether an eviction of the peer is in flight or has an unknown outcome.
func (p *peer) mayBeEvicted() bool { return p.evicting || p.evictionUnknown }

// isConnected reports whether the peer has a stream that is within the heartbeat timeout.
func (p *peer) isConnected(now time.Duration) bool {
	return p.stream != nil && now-p.stream.lastRecv <= p.stream.Primary.m.Timeouts().Failure()
}

// Tracker tracks the backups and joiners of a primary, and sends them the log.
type Tracker struct {
	Departures chan struct{} // capacity 1; signalled when a member should be evicted promptly
	RelayDue   chan struct{} // capacity 1; signalled when requests wait to be relayed in a batch

	m     *Member
	pr    *Primary
	peers peerSet
	began time.Duration // start of the epoch

	evictions      evictions
	rejoinBy       time.Duration       // until then, a backup that was evicted with an open stream may return
	appliedFloor   int                 // the floor at the latest CheckMembers
	waitingEffects int                 // side effects that wait for mayRunEffect
	expedited      orderstate.OrderNum // see expedite

	throttle throttle
	draining *BackupStream // the last backup, while new calls wait for space in its log

	relayPending bool // RelayDue was signalled since the last SendNull
	flushPending bool // the next SendNull must flush the journal

	unprotected bool   // the loss of the last backup was logged
	lastLoss    string // why the most recent backup was lost
}

// keptAbove returns the order number above which the log must be retained for joiners.
func (tr *Tracker) keptAbove() orderstate.OrderNum {
	above := orderstate.OrderNum(math.MaxUint64)
	for _, p := range tr.peers {
		if p.stream != nil && p.stream.isJoining() {
			above = min(above, p.stream.keptAbove)
		}
	}
	return above
}

// sendControl sends an entry whose payload only the primary has: a new session or an effect result.
func (tr *Tracker) sendControl(o orderstate.OrderInfo) {
	for _, p := range tr.peers {
		if bs := p.stream; bs != nil {
			if tr.catchUp(bs); !bs.catchingUp {
				tr.sendMessage(bs, o.Message())
			}
		}
	}
}

// catchUp queues the order entries that the stream has not carried yet. A joiner also receives the
// requests, because clients may not be connected to it yet.
func (tr *Tracker) catchUp(bs *BackupStream) {
	bs.sendRelayed(tr)
	if !bs.isJoining() {
		bs.sent = max(bs.sent, tr.pr.state.Stable())
	}
	for !bs.catchingUp && bs.sent < tr.pr.state.Last() { // otherwise the sender calls fillFromLog
		run := tr.pr.state.Push(bs.sent)
		if run.Count == 0 {
			return
		}
		if run.Count > wire.MaxRun {
			run.Count, run.Entries = wire.MaxRun, run.Entries[:wire.MaxRun]
		}
		bs.sent = run.Last()
		bs.enqueueRun(wire.RunToProto(tr.m.seal.Close(run), false))
		if bs.isJoining() {
			for _, o := range run.Entries {
				tr.sendMessage(bs, o.Message())
			}
		}
	}
	signal(bs.out.wake)
}

// sendMessage is like queueMessage, and also wakes the sender.
func (tr *Tracker) sendMessage(bs *BackupStream, id orderstate.MessageID) {
	tr.queueMessage(bs, id)
	signal(bs.out.wake)
}

// queueMessage queues a request if it is in the log.
func (tr *Tracker) queueMessage(bs *BackupStream, id orderstate.MessageID) {
	if m, ok := tr.pr.state.History().Lookup(id); ok {
		out := bs.reserve(m.Size)
		out.Messages = append(out.Messages, wire.MessageToProto(m))
	}
}

// sendMessages queues the unstable requests of the matching sessions. Joiners already have them.
func (tr *Tracker) sendMessages(bs *BackupStream, of func(orderstate.Session) bool) {
	if bs.isJoining() {
		return
	}
	for _, o := range tr.pr.state.PendingSourceOrder() {
		if of(o.Session) {
			tr.sendMessage(bs, o.Message())
		}
	}
}

// sendToDetached sends a newly ordered request to the backups that its client cannot reach.
// SendNull later wakes the senders, adds the order entry, and also sends the request to joiners.
func (tr *Tracker) sendToDetached(id orderstate.MessageID) {
	for _, detached := range tr.pr.state.DetachedAt(id.Session) {
		if p := tr.peers[detached]; p != nil && p.stream != nil && !p.stream.isJoining() {
			tr.queueMessage(p.stream, id)
		}
	}
}

// forwardOpenStreams forwards a client's list of open streaming calls. Without it, a backup that
// the client cannot reach would keep the outputs of finished calls indefinitely.
func (tr *Tracker) forwardOpenStreams(s orderstate.Session) {
	for _, p := range tr.peers {
		if p.stream != nil {
			p.stream.streamReports[s] = struct{}{}
		}
	}
}

// pushSession sends the backups the unstable requests of a disconnected client, with their order.
func (tr *Tracker) pushSession(s orderstate.Session) {
	for _, p := range tr.peers {
		if bs := p.stream; bs != nil {
			tr.catchUp(bs)
			tr.sendMessages(bs, func(of orderstate.Session) bool { return of == s })
		}
	}
}

// updateAttached applies a backup's attach and detach requests. Before it confirms a detach, it
// sends the backup every entry that the session's replies may depend on.
func (tr *Tracker) updateAttached(bs *BackupStream, req *pb.ReplicateRequest) {
	var ch orderstate.Changes
	for _, s := range req.GetAttach() {
		ch = ch.Merge(tr.pr.state.Attach(bs.peer.id, orderstate.Session(s)))
	}
	tr.m.notify(changes{Changes: ch})
	var sessions []orderstate.Session
	var confirmed []*pb.DetachConfirmation
	for _, d := range req.GetDetach() {
		s := orderstate.Session(d.GetSession())
		if upTo, ok := tr.pr.state.Detach(bs.peer.id, s); ok { // false if the session has ended
			tr.m.logThrottled(slog.LevelInfo, "session detached from backup",
				"backup", bs.peer.member.String(), "session", d.GetSession())
			sessions = append(sessions, s)
			confirmed = append(confirmed,
				&pb.DetachConfirmation{Session: d.GetSession(), Number: d.GetNumber(), UpTo: uint64(upTo)})
		}
	}
	if len(confirmed) == 0 {
		return
	}
	tr.catchUp(bs)
	tr.sendMessages(bs, func(s orderstate.Session) bool { return slices.Contains(sessions, s) })
	out := bs.out.enqueue()
	out.Detached = append(out.Detached, confirmed...)
}

// allAttached reports whether all clients of the primary are also attached to the backup.
func (tr *Tracker) allAttached(bs *BackupStream) bool {
	for s := range tr.m.clients.bySession {
		if !tr.pr.state.AttachedAt(bs.peer.id, s) && !tr.pr.state.History().IsForwarding(s) {
			return false
		}
	}
	return true
}

// removeStream unregisters a stream, if it is still registered.
func (tr *Tracker) removeStream(bs *BackupStream) {
	p := bs.peer
	if p.stream != bs {
		return
	}
	p.stream = nil
	bs.out.drop()
	tr.stopThrottle(bs)
	switch {
	case p.stage.isMember():
		p.lost, p.pinged = tr.m.Clock(), false
	case p.stage == stageRequired:
		tr.remove(p) // safe without an eviction, because it was never in-sync
	default:
		delete(tr.peers, p.id)
		tr.pr.state.DetachAll(p.id)
	}
	tr.m.notify(changes{compactable: true, state: true})
}

// remove deletes a peer, takes it out of the required set and closes its stream.
func (tr *Tracker) remove(p *peer) {
	delete(tr.peers, p.id)
	if bs := p.stream; bs != nil {
		p.stream = nil
		bs.out.cancel(errEvicted)
		tr.stopThrottle(bs)
		bs.out.drop()
	}
	tr.m.notify(changes{Changes: tr.pr.state.Release(p.id), state: true})
}

// UnresolvedEvictions returns the connected members whose eviction had an unknown outcome. Such an
// eviction may have committed, or may still commit.
func (tr *Tracker) UnresolvedEvictions() (members []election.Member) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	for _, p := range tr.peers {
		if p.evictionUnknown && p.stage.isMember() && p.stream != nil {
			members = append(members, p.member)
		}
	}
	return members
}

// drop closes a joiner's stream and unregisters it immediately, because its sender may be blocked.
func (tr *Tracker) drop(bs *BackupStream, cause error) {
	tr.m.Log.Warn("disconnected joiner", "joiner", bs.peer.member.String(), "err", cause)
	bs.out.cancel(cause)
	tr.removeStream(bs)
}

// donor chooses the replica that sends a joiner its snapshot. It prefers a backup, because a
// snapshot blocks calls at the primary. It skips a donor that has failed for this joiner, and
// always chooses the primary for a joiner that had a digest mismatch.
func (tr *Tracker) donor(hello *pb.ReplicateHello) (name, addr string) {
	if tr.belowFloor() { // choose the primary: calls are blocked anyway, and a backup may be stuck in a side effect
		return tr.m.Self.Name, tr.m.PeerAddr
	}
	for _, p := range tr.peers {
		m := p.member
		if !p.stage.isMember() || p.stream == nil || !p.standing.MayDonate() || m.Name == hello.GetAvoidDonor() ||
			hello.GetDigestMismatch() {
			continue
		}
		if r, ok := tr.m.view.Locate(m); ok {
			return r.Name, r.PeerAddr
		}
	}
	return tr.m.Self.Name, tr.m.PeerAddr
}

// isLast reports whether the primary has no connected backup that is certain to be in-sync.
func (tr *Tracker) isLast() bool {
	now := tr.m.Clock()
	return tr.m.ctx.Err() == nil && !tr.pr.isOver() &&
		!tr.peers.contains(func(p *peer) bool {
			return p.stage == stageInSync && p.isConnected(now) && !p.mayBeEvicted() && !p.revoked
		})
}

// expectsSuccessor reports whether a joiner is connected and the primary can use the store to add
// it. A member whose eviction may still be canceled counts as a joiner. Stopping without a journal
// discards the state, so the primary then also allows for a short outage of the store, and for the
// return of an evicted backup.
func (tr *Tracker) expectsSuccessor() bool {
	now := tr.m.Clock()
	joining := tr.peers.contains(func(p *peer) bool {
		return p.isConnected(now) && (p.stream.isJoining() || p.mayBeEvicted())
	})
	if tr.m.Journal.Enabled() {
		return joining && tr.pr.trustsStore(now)
	}
	return (joining || now < tr.rejoinBy) && now < tr.pr.trustedUntil+tr.m.Timeouts().Reconcile()
}

// wantsBarrier reports whether streaming calls block a backup's snapshot.
func (tr *Tracker) wantsBarrier() bool {
	return tr.peers.contains(func(p *peer) bool { return p.stream != nil && p.stream.wantsBarrier })
}

// CancelEviction records that a member was added again, so that no earlier eviction can commit.
func (tr *Tracker) CancelEviction(other election.Member) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	if p := tr.peers[replicaID(other)]; p != nil {
		p.evictionUnknown = false
	}
}

// FinishEviction records that a member was removed from the in-sync set, and closes its stream.
func (tr *Tracker) FinishEviction(failed FailedMember) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	p := tr.peers[replicaID(failed.Member)]
	tr.m.recordEviction(failed.Member, failed.Cause)
	if p != nil && errors.Is(failed.Cause, errBlocksJoiner) {
		tr.revoke(p)
		return
	}
	if !errors.Is(failed.Cause, errDeregistered) {
		tr.m.Stats.Evictions.Add(1)
	}
	if p != nil && p.process != 0 && !errors.Is(failed.Cause, errDeregistered) {
		if d := tr.evictions.record(p.process, tr.m.Clock(), tr.m.Timeouts().Probation()); d > 0 {
			tr.m.Log.Warn("replica was evicted repeatedly; delaying its readmission", "member", failed.Member.String(),
				"probation", d)
		}
	}
	tr.m.Log.Info("evicted member", "member", failed.Member.String(), "err", failed.Cause)
	tr.lastLoss = fmt.Sprintf("%s was evicted: %v", failed.Member.Name, failed.Cause)
	if p != nil {
		tr.remove(p)
	}
	tr.m.notify(changes{compactable: true, state: true}) // its next incarnation may wait to join
}

// FailedMember is a member that must be evicted, with the cause.
type FailedMember struct {
	Member election.Member
	Cause  error
}
