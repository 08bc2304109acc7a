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
	empty    stage = iota // it has a stream, and no state yet
	restored              // it has its snapshot
	counted               // it is in the required set, and not in-sync: that comes first
	adding                // it is being written to in-sync: it may be, whatever becomes of its stream
	inSync
)

// isMember says whether a replica of this stage may be in-sync, as far as etcd is concerned.
func (s stage) isMember() bool { return s >= adding }

// isRequired says whether a replica of this stage is in the required set.
func (s stage) isRequired() bool { return s >= counted }

// peer is another replica, as the primary knows it: one that may be in-sync, or has a stream here.
// It is guarded by the member's mu.
type peer struct {
	member  election.Member
	id      orderstate.Replica
	process uint64 // Config.ProcessID of the peer; 0 until it has connected
	stage   stage
	doubted bool          // its eviction may take place yet
	lost    time.Duration // when a member's stream ended; 0: it has had none in this epoch
	stream  *Follower     // nil without one

	quarantined bool // as it last reported
	inEpoch     bool // it has sent an acknowledgement in this epoch
	retained    bool // it has failed, and stays a member because of the floor
	revoked     bool // it is retained, but no longer in etcd's in-sync set
}

// others has the other replicas of the group. While taking over, they are those that are in-sync.
type others map[orderstate.Replica]*peer

// replicaID is how a member is called in acknowledgements and required sets.
func replicaID(m election.Member) orderstate.Replica { return orderstate.Replica(m.String()) }

// add makes a record for a replica.
func (o others) add(m election.Member, s stage) *peer {
	p := &peer{member: m, id: replicaID(m), stage: s}
	o[p.id] = p
	return p
}

// members is how many may be in-sync.
func (o others) members() int {
	return o.count(func(p *peer) bool { return p.stage.isMember() })
}

// hasLeft says whether a member's stream has ended, and a view of the store doesn't list it any
// more: most likely it was stopped in order. It doesn't come back as who it was.
func (p *peer) hasLeft(view election.State) bool {
	r, _ := view.Replica(p.member.Name)
	return p.stage == inSync && p.stream == nil && p.lost != 0 && r.Member != p.member && view.IsInSync(p.member)
}

// wake lets all streams say what is asked of their followers.
func (o others) wake() {
	for _, p := range o {
		if p.stream != nil {
			signal(p.stream.out.wake)
		}
	}
}

func (o others) count(match func(*peer) bool) (n int) {
	for _, p := range o {
		if match(p) {
			n++
		}
	}
	return n
}

func (o others) contains(match func(*peer) bool) bool { return o.count(match) > 0 }

// isConnected reports whether the peer has a stream that is within the heartbeat timeout.
func (p *peer) isConnected(now time.Duration) bool {
	return p.stream != nil && now-p.stream.heard <= Silence
}

// Roster is the primary's side of the streams to the other replicas.
type Roster struct {
	Misses chan struct{} // capacity 1: a member has left, and calls may wait for it until it is evicted
	Passes chan struct{} // capacity 1: something is to be passed on, and may linger (R17)

	m     *Member
	l     *Leading
	peers others

	evictions     evictions
	effectWaiting bool // a handler waits for mayRunEffect

	passes  bool // that was said, and no null message has come since
	awaited bool // somebody waits for the journal to have what the next null message tells

	unprotected bool   // the loss of the last backup was logged
	lastLoss    string // why the most recent backup was lost
}

// keptAbove is from where on the log is kept for joiners.
func (rs *Roster) keptAbove() orderstate.OrderNum {
	above := orderstate.OrderNum(math.MaxUint64)
	for _, p := range rs.peers {
		if p.stream != nil && p.stream.joins() {
			above = min(above, p.stream.keptAbove)
		}
	}
	return above
}

// sendOwn sends the opening of a session (R11), or an outcome, which nobody else has.
func (rs *Roster) sendOwn(o orderstate.OrderInfo) {
	for _, p := range rs.peers {
		if f := p.stream; f != nil {
			rs.catchUp(f)
			rs.sendMessage(f, o.Message())
		}
	}
}

// sendNewest sends the newest of the order at once, for a turn that waits until it is stable: its
// source, which may wait for more to send, and the next reply aren't waited for.
func (rs *Roster) sendNewest() {
	p := rs.l.primary
	for _, other := range rs.peers {
		if f := other.stream; f != nil {
			rs.catchUp(f)
			if o := p.History().Newest(1); len(o) > 0 && !f.joins() && p.Hears(other.id, o[0].Session) {
				rs.sendMessage(f, o[0].Message())
			}
		}
	}
}

// catchUp queues what a follower's stream hasn't carried; a joiner gets the messages, too, since
// sources may not send it theirs yet.
func (rs *Roster) catchUp(f *Follower) {
	f.sendPassedOn(rs)
	if !f.joins() {
		f.sent = max(f.sent, rs.l.primary.Stable())
	}
	for f.sent < rs.l.primary.Last() {
		run := rs.l.primary.Push(f.sent)
		if run.Count == 0 {
			return
		}
		if run.Count > wire.MaxRun {
			run.Count, run.Entries = wire.MaxRun, run.Entries[:wire.MaxRun]
		}
		f.sent = run.Last()
		f.sayRun(wire.RunToProto(rs.m.seal.Close(run), false))
		if f.joins() {
			for _, o := range run.Entries {
				rs.sendMessage(f, o.Message())
			}
		}
	}
	signal(f.out.wake)
}

// sendMessage queues one message of the log.
func (rs *Roster) sendMessage(f *Follower, id orderstate.MessageID) {
	if m, ok := rs.l.primary.History().Has(id); ok {
		out := f.say(m.Size)
		out.Messages = append(out.Messages, loggedMessage(m))
	}
}

// sendMessages queues the pending messages of some sessions, which their sources can't send; a
// joiner has them with their order.
func (rs *Roster) sendMessages(f *Follower, of func(orderstate.Session) bool) {
	if f.joins() {
		return
	}
	for _, o := range rs.l.primary.PendingSourceOrder() {
		if of(o.Session) {
			rs.sendMessage(f, o.Message())
		}
	}
}

// sendToDeaf sends a message that has just been ordered to the backups that don't hear its session;
// its order follows as a null message. A joiner has its messages with that.
func (rs *Roster) sendToDeaf(id orderstate.MessageID) {
	for _, deaf := range rs.l.primary.DetachedAt(id.Session) {
		if p := rs.peers[deaf]; p != nil && p.stream != nil && !p.stream.joins() {
			rs.sendMessage(p.stream, id)
		}
	}
}

// passCalls lets the followers know what a source says of its streaming calls. One that they don't
// hear could fill their memory.
func (rs *Roster) passCalls(s orderstate.Session) {
	for _, p := range rs.peers {
		if p.stream != nil {
			p.stream.calls[s] = struct{}{}
		}
	}
}

// pushSession sends the backups a session's messages and orders that they may lack: its source
// can't any more (R4).
func (rs *Roster) pushSession(s orderstate.Session) {
	for _, p := range rs.peers {
		if f := p.stream; f != nil {
			rs.catchUp(f)
			rs.sendMessages(f, func(of orderstate.Session) bool { return of == s })
		}
	}
}

// heardBy is the primary's side: whom a follower hears, and whom it doesn't any more. All that may
// have been sent to a session goes to the follower before the confirmation.
func (rs *Roster) heardBy(f *Follower, req *pb.FollowRequest) {
	var what orderstate.Moved
	for _, s := range req.GetAttach() {
		what = what.With(rs.l.primary.Attach(f.peer.id, orderstate.Session(s)))
	}
	rs.m.after(moved{Moved: what})
	var sessions []orderstate.Session
	var confirmed []*pb.Detached
	for _, d := range req.GetDetach() {
		s := orderstate.Session(d.GetSession())
		if upTo, ok := rs.l.primary.Detach(f.peer.id, s); ok { // else the session has ended meanwhile
			rs.m.rarely(slog.LevelInfo, "a backup can't hear a session", "backup", f.peer.member.String(), "session",
				d.GetSession())
			sessions = append(sessions, s)
			confirmed = append(confirmed,
				&pb.Detached{Session: d.GetSession(), Number: d.GetNumber(), UpTo: uint64(upTo)})
		}
	}
	if len(confirmed) == 0 {
		return
	}
	rs.catchUp(f)
	rs.sendMessages(f, func(s orderstate.Session) bool { return slices.Contains(sessions, s) })
	out := f.out.say()
	out.Detached = append(out.Detached, confirmed...)
}

// hearsAll says whether a follower hears every session that has a stream here.
func (rs *Roster) hearsAll(f *Follower) bool {
	for s := range rs.m.sources.bySession {
		if !rs.l.primary.Hears(f.peer.id, s) {
			return false
		}
	}
	return true
}

// parted takes a follower out of the followers, if it is one still.
func (rs *Roster) parted(f *Follower) bool {
	p := f.peer
	if p.stream != f {
		return false
	}
	p.stream = nil
	f.out.drop()
	switch {
	case p.stage.isMember():
		p.lost = rs.m.Clock()
	case p.stage == counted:
		rs.remove(p) // R13: a joiner that fails leaves the required set
	default:
		delete(rs.peers, p.id)
		rs.l.primary.DetachAll(p.id)
	}
	rs.m.after(moved{rare: true})
	return true
}

// remove forgets a replica, and takes it out of the required set. A stream that it still has is
// cut.
func (rs *Roster) remove(p *peer) {
	delete(rs.peers, p.id)
	if f := p.stream; f != nil {
		p.stream = nil
		f.out.cut(errNotFollower)
		f.out.drop()
	}
	rs.m.after(moved{Moved: rs.l.primary.Release(p.id), rare: true})
}

// BackAgain lists the members that are there, and whose eviction was tried with an unknown outcome:
// it may have taken place, or do so at any time.
func (rs *Roster) BackAgain() (back []election.Member) {
	rs.m.mu.Lock()
	defer rs.m.mu.Unlock()
	for _, p := range rs.peers {
		if p.doubted && p.stage.isMember() && p.stream != nil {
			back = append(back, p.member)
		}
	}
	return back
}

// dropPinning cuts the joiners for which the log is kept.
func (rs *Roster) dropPinning() {
	for _, p := range rs.peers {
		if f := p.stream; f != nil && f.joins() {
			rs.drop(f, errPinsLog)
		}
	}
}

// drop cuts a joiner's stream, and forgets it at once: whoever sends to it may notice late.
func (rs *Roster) drop(f *Follower, why error) {
	rs.m.Log.Warn("cut a joiner's stream", "joiner", f.peer.member.String(), "because", why)
	f.out.cut(why)
	rs.parted(f)
}

// donor chooses who gives a joiner its snapshot: a backup if there is one, so that the primary's
// turns aren't held up; but not the one from which the joiner couldn't get it, and none if it has
// differed from this primary.
func (rs *Roster) donor(hello *pb.FollowHello) (name, addr string) {
	if rs.belowFloor() { // there are no calls to delay, and a backup may be waiting for a side effect
		return rs.m.Self.Name, rs.m.PeerAddr
	}
	for _, p := range rs.peers {
		m := p.member
		if !p.stage.isMember() || p.stream == nil || p.quarantined || m.Name == hello.GetAvoid() ||
			hello.GetDiffered() {
			continue
		}
		if r, ok := registered(rs.m.view, m); ok && !r.Passive {
			return r.Name, r.PeerAddr
		}
	}
	return rs.m.Self.Name, rs.m.PeerAddr
}

// isLast says whether nobody else is in-sync.
func (rs *Roster) isLast() bool {
	now := rs.m.Clock()
	return rs.m.ctx.Err() == nil && !rs.l.over() &&
		!rs.peers.contains(func(p *peer) bool { return p.stage == inSync && p.isConnected(now) })
}

// hasJoiner says whether somebody is joining, who can be written to in-sync.
func (rs *Roster) hasJoiner() bool {
	now := rs.m.Clock()
	return now < rs.l.authority &&
		rs.peers.contains(func(p *peer) bool { return p.isConnected(now) && p.stream.joins() })
}

// wantsMark says whether a backup is to give a snapshot, and waits for streaming calls.
func (rs *Roster) wantsMark() bool {
	return rs.peers.contains(func(p *peer) bool { return p.stream != nil && p.stream.wantsMark })
}

// Kept notes that a member was written to in-sync again: no removal from before can take place.
func (rs *Roster) Kept(other election.Member) {
	rs.m.mu.Lock()
	defer rs.m.mu.Unlock()
	if p := rs.peers[replicaID(other)]; p != nil {
		p.doubted = false
	}
}

// Evicted notes that a member was taken out of in-sync. Its stream is cut.
func (rs *Roster) Evicted(gone Leaving) {
	rs.m.mu.Lock()
	defer rs.m.mu.Unlock()
	p := rs.peers[replicaID(gone.Member)]
	if p != nil && errors.Is(gone.Because, errBlocksJoiner) {
		rs.revoke(p)
		return
	}
	if p != nil && p.process != 0 && !errors.Is(gone.Because, errLeft) {
		if d := rs.evictions.record(p.process, rs.m.Clock()); d > 0 {
			rs.m.Log.Warn("replica was evicted repeatedly; delaying its readmission", "member", gone.Member.String(),
				"probation", d)
		}
	}
	rs.m.Log.Info("evicted", "member", gone.Member.String(), "because", gone.Because)
	rs.lastLoss = fmt.Sprintf("%s was evicted: %v", gone.Member.Name, gone.Because)
	if p != nil {
		rs.remove(p)
	}
	rs.m.after(moved{kept: true, rare: true}) // its next incarnation may wait to join
}

// Leaving is a member that must leave in-sync, and why.
type Leaving struct {
	Member  election.Member
	Because error
}
