package member

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// stage is how far another replica has come into in-sync (R13).
type stage int

const (
	stageEmpty    stage = iota // it has a stream, and no state yet
	stageRestored              // it has its snapshot
	stageRequired              // it is in the required set, and not in-sync: that comes first
	stageAdding                // it is being written to in-sync: it may be, whatever becomes of its stream
	stageInSync
)

// isMember says whether a replica of this stage may be in-sync, as far as etcd is concerned.
func (s stage) isMember() bool { return s >= stageAdding }

// isRequired says whether a replica of this stage is in the required set.
func (s stage) isRequired() bool { return s >= stageRequired }

// peer is another replica, as the primary knows it: one that may be in-sync, or has a stream here.
// It is guarded by the member's mu.
type peer struct {
	member          election.Member
	id              orderstate.Replica
	process         uint64 // Config.ProcessID of the peer; 0 until it has connected
	stage           stage
	evictionUnknown bool          // its eviction may take place yet
	lost            time.Duration // when a member's stream ended; 0: it has had none in this epoch
	stream          *BackupStream // nil without one

	quarantined bool // as it last reported
	inEpoch     bool // it has sent an acknowledgement in this epoch
	retained    bool // it has failed, and stays a member because of the floor
	revoked     bool // it is retained, but no longer in etcd's in-sync set
}

// others has the other replicas of the group. While taking over, they are those that are in-sync.
type peerSet map[orderstate.Replica]*peer

// replicaID is how a member is called in acknowledgements and required sets.
func replicaID(m election.Member) orderstate.Replica { return orderstate.Replica(m.String()) }

// add makes a record for a replica.
func (o peerSet) add(m election.Member, s stage) *peer {
	p := &peer{member: m, id: replicaID(m), stage: s}
	o[p.id] = p
	return p
}

// members is how many may be in-sync.
func (o peerSet) members() int {
	return o.count(func(p *peer) bool { return p.stage.isMember() })
}

// hasLeft says whether a member's stream has ended, and a view of the store doesn't list it any
// more: most likely it was stopped in order. It doesn't come back as who it was.
func (p *peer) hasLeft(view election.State) bool {
	r, _ := view.Replica(p.member.Name)
	return p.stage == stageInSync && p.stream == nil && p.lost != 0 && r.Member != p.member && view.IsInSync(p.member)
}

// wake lets all streams say what is asked of their followers.
func (o peerSet) wake() {
	for _, p := range o {
		if p.stream != nil {
			signal(p.stream.out.wake)
		}
	}
}

func (o peerSet) count(match func(*peer) bool) (n int) {
	for _, p := range o {
		if match(p) {
			n++
		}
	}
	return n
}

func (o peerSet) contains(match func(*peer) bool) bool { return o.count(match) > 0 }

// isConnected reports whether the peer has a stream that is within the heartbeat timeout.
func (p *peer) isConnected(now time.Duration) bool {
	return p.stream != nil && now-p.stream.lastRecv <= HeartbeatTimeout
}

// Roster is the primary's side of the streams to the other replicas.
type Tracker struct {
	Departures chan struct{} // capacity 1: a member has left, and calls may wait for it until it is evicted
	RelayDue   chan struct{} // capacity 1: something is to be passed on, and may linger (R17)

	m     *Member
	pr    *Primary
	peers peerSet

	evictions     evictions
	effectWaiting bool // a handler waits for mayRunEffect

	relayPending bool // that was said, and no null message has come since
	flushPending bool // somebody waits for the journal to have what the next null message tells

	unprotected bool   // the loss of the last backup was logged
	lastLoss    string // why the most recent backup was lost
}

// keptAbove is from where on the log is kept for joiners.
func (tr *Tracker) keptAbove() orderstate.OrderNum {
	above := orderstate.OrderNum(math.MaxUint64)
	for _, p := range tr.peers {
		if p.stream != nil && p.stream.isJoining() {
			above = min(above, p.stream.keptAbove)
		}
	}
	return above
}

// sendOwn sends the opening of a session (R11), or an outcome, which nobody else has.
func (tr *Tracker) sendControl(o orderstate.OrderInfo) {
	for _, p := range tr.peers {
		if bs := p.stream; bs != nil {
			tr.catchUp(bs)
			tr.sendMessage(bs, o.Message())
		}
	}
}

// sendNewest sends the newest of the order at once, for a turn that waits until it is stable: its
// source, which may wait for more to send, and the next reply aren't waited for.
func (tr *Tracker) sendNewest() {
	p := tr.pr.state
	for _, other := range tr.peers {
		if bs := other.stream; bs != nil {
			tr.catchUp(bs)
			if o := p.History().Newest(1); len(o) > 0 && !bs.isJoining() && p.AttachedAt(other.id, o[0].Session) {
				tr.sendMessage(bs, o[0].Message())
			}
		}
	}
}

// catchUp queues what a follower's stream hasn't carried; a joiner gets the messages, too, since
// sources may not send it theirs yet.
func (tr *Tracker) catchUp(bs *BackupStream) {
	bs.sendRelayed(tr)
	if !bs.isJoining() {
		bs.sent = max(bs.sent, tr.pr.state.Stable())
	}
	for bs.sent < tr.pr.state.Last() {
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

// sendMessage queues one message of the log.
func (tr *Tracker) sendMessage(bs *BackupStream, id orderstate.MessageID) {
	if m, ok := tr.pr.state.History().Lookup(id); ok {
		out := bs.enqueue(m.Size)
		out.Messages = append(out.Messages, loggedMessage(m))
	}
}

// sendMessages queues the pending messages of some sessions, which their sources can't send; a
// joiner has them with their order.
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

// sendToDeaf sends a message that has just been ordered to the backups that don't hear its session;
// its order follows as a null message. A joiner has its messages with that.
func (tr *Tracker) sendToDetached(id orderstate.MessageID) {
	for _, detached := range tr.pr.state.DetachedAt(id.Session) {
		if p := tr.peers[detached]; p != nil && p.stream != nil && !p.stream.isJoining() {
			tr.sendMessage(p.stream, id)
		}
	}
}

// passCalls lets the followers know what a source says of its streaming calls. One that they don't
// hear could fill their memory.
func (tr *Tracker) forwardOpenStreams(s orderstate.Session) {
	for _, p := range tr.peers {
		if p.stream != nil {
			p.stream.streamReports[s] = struct{}{}
		}
	}
}

// pushSession sends the backups a session's messages and orders that they may lack: its source
// can't any more (R4).
func (tr *Tracker) pushSession(s orderstate.Session) {
	for _, p := range tr.peers {
		if bs := p.stream; bs != nil {
			tr.catchUp(bs)
			tr.sendMessages(bs, func(of orderstate.Session) bool { return of == s })
		}
	}
}

// heardBy is the primary's side: whom a follower hears, and whom it doesn't any more. All that may
// have been sent to a session goes to the follower before the confirmation.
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
		if upTo, ok := tr.pr.state.Detach(bs.peer.id, s); ok { // else the session has ended meanwhile
			tr.m.logThrottled(slog.LevelInfo, "a backup can't hear a session", "backup", bs.peer.member.String(), "session",
				d.GetSession())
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

// hearsAll says whether a follower hears every session that has a stream here.
func (tr *Tracker) allAttached(bs *BackupStream) bool {
	for s := range tr.m.clients.bySession {
		if !tr.pr.state.AttachedAt(bs.peer.id, s) {
			return false
		}
	}
	return true
}

// parted takes a follower out of the followers, if it is one still.
func (tr *Tracker) removeStream(bs *BackupStream) bool {
	p := bs.peer
	if p.stream != bs {
		return false
	}
	p.stream = nil
	bs.out.drop()
	switch {
	case p.stage.isMember():
		p.lost = tr.m.Clock()
	case p.stage == stageRequired:
		tr.remove(p) // R13: a joiner that fails leaves the required set
	default:
		delete(tr.peers, p.id)
		tr.pr.state.DetachAll(p.id)
	}
	tr.m.notify(changes{state: true})
	return true
}

// remove forgets a replica, and takes it out of the required set. A stream that it still has is
// cut.
func (tr *Tracker) remove(p *peer) {
	delete(tr.peers, p.id)
	if bs := p.stream; bs != nil {
		p.stream = nil
		bs.out.cancel(errEvicted)
		bs.out.drop()
	}
	tr.m.notify(changes{Changes: tr.pr.state.Release(p.id), state: true})
}

// BackAgain lists the members that are there, and whose eviction was tried with an unknown outcome:
// it may have taken place, or do so at any time.
func (tr *Tracker) UnresolvedEvictions() (back []election.Member) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	for _, p := range tr.peers {
		if p.evictionUnknown && p.stage.isMember() && p.stream != nil {
			back = append(back, p.member)
		}
	}
	return back
}

// dropPinning cuts the joiners for which the log is kept.
func (tr *Tracker) dropJoiners() {
	for _, p := range tr.peers {
		if bs := p.stream; bs != nil && bs.isJoining() {
			tr.drop(bs, errPinsLog)
		}
	}
}

// drop cuts a joiner's stream, and forgets it at once: whoever sends to it may notice late.
func (tr *Tracker) drop(bs *BackupStream, cause error) {
	tr.m.Log.Warn("cut a joiner's stream", "joiner", bs.peer.member.String(), "because", cause)
	bs.out.cancel(cause)
	tr.removeStream(bs)
}

// donor chooses who gives a joiner its snapshot: a backup if there is one, so that the primary's
// turns aren't held up; but not the one from which the joiner couldn't get it, and none if it has
// differed from this primary.
func (tr *Tracker) donor(hello *pb.ReplicateHello) (name, addr string) {
	if tr.belowFloor() { // there are no calls to delay, and a backup may be waiting for a side effect
		return tr.m.Self.Name, tr.m.PeerAddr
	}
	for _, p := range tr.peers {
		m := p.member
		if !p.stage.isMember() || p.stream == nil || p.quarantined || m.Name == hello.GetAvoidDonor() ||
			hello.GetDigestMismatch() {
			continue
		}
		if r, ok := registered(tr.m.view, m); ok && !r.Passive {
			return r.Name, r.PeerAddr
		}
	}
	return tr.m.Self.Name, tr.m.PeerAddr
}

// isLast says whether nobody else is in-sync.
func (tr *Tracker) isLast() bool {
	now := tr.m.Clock()
	return tr.m.ctx.Err() == nil && !tr.pr.isOver() &&
		!tr.peers.contains(func(p *peer) bool { return p.stage == stageInSync && p.isConnected(now) })
}

// hasJoiner says whether somebody is joining, who can be written to in-sync.
func (tr *Tracker) hasJoiner() bool {
	now := tr.m.Clock()
	return now < tr.pr.leaseExpiry &&
		tr.peers.contains(func(p *peer) bool { return p.isConnected(now) && p.stream.isJoining() })
}

// wantsMark says whether a backup is to give a snapshot, and waits for streaming calls.
func (tr *Tracker) wantsBarrier() bool {
	return tr.peers.contains(func(p *peer) bool { return p.stream != nil && p.stream.wantsBarrier })
}

// Kept notes that a member was written to in-sync again: no removal from before can take place.
func (tr *Tracker) CancelEviction(other election.Member) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	if p := tr.peers[replicaID(other)]; p != nil {
		p.evictionUnknown = false
	}
}

// Evicted notes that a member was taken out of in-sync. Its stream is cut.
func (tr *Tracker) FinishEviction(failed FailedMember) {
	tr.m.mu.Lock()
	defer tr.m.mu.Unlock()
	p := tr.peers[replicaID(failed.Member)]
	if p != nil && errors.Is(failed.Cause, errBlocksJoiner) {
		tr.revoke(p)
		return
	}
	if p != nil && p.process != 0 && !errors.Is(failed.Cause, errDeregistered) {
		if d := tr.evictions.record(p.process, tr.m.Clock()); d > 0 {
			tr.m.Log.Warn("replica was evicted repeatedly; delaying its readmission", "member", failed.Member.String(),
				"probation", d)
		}
	}
	tr.m.Log.Info("evicted", "member", failed.Member.String(), "because", failed.Cause)
	tr.lastLoss = fmt.Sprintf("%s was evicted: %v", failed.Member.Name, failed.Cause)
	if p != nil {
		tr.remove(p)
	}
	tr.m.notify(changes{compactable: true, state: true}) // its next incarnation may wait to join
}

// Leaving is a member that must leave in-sync, and why.
type FailedMember struct {
	Member election.Member
	Cause  error
}
