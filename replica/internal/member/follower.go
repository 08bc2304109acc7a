package member

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// Follower is the stream of a backup, or a joiner, for whoever serves it at the primary.
type Follower struct {
	Member  election.Member
	Leading *Leading

	// The member's mu guards the remaining fields.
	peer *peer
	out  outbox[pb.FollowResponse]
	most int                 // bytes that may be queued in it; constant
	sent orderstate.OrderNum // the stream has carried the order up to here
	// passedOn are messages that it gets from nobody else, and with the order (R17)
	passedOn []orderstate.MessageID
	calls    map[orderstate.Session]struct{} // whose streaming calls it is to be told of
	heard    time.Duration

	lapsed     time.Duration // when its last gap longer than the heartbeat timeout ended
	snapshotAt time.Duration // when it requested this replica's snapshot; 0 if it has not

	since     time.Duration       // when it first said to have a state; 0: it hasn't yet
	donor     string              // while joining: who gives the snapshot
	keptAbove orderstate.OrderNum // while joining: the log is kept from here on
	executed  orderstate.OrderNum // what it says to have executed
	moved     time.Duration       // when that has moved, or wasn't less than what was executed here
	gave      time.Duration       // when it was seen to give a joiner its snapshot; 0: never
	full      bool                // it says that it keeps too much that it hasn't executed
	owes      orderstate.OrderNum // what it has to acknowledge within fullSilence, since owesSince; 0: nothing
	owesSince time.Duration
	wantsMark bool // a snapshot that it is to give waits for streaming calls
	resyncing bool // it has yet to compare or replace its state

	digested     orderstate.OrderNum // the turn up to which it was told the digest
	wantsDigests bool                // it wants those of the turns before, too
	askedDigests bool                // its last message asked for them
	sums         []uint64            // the room of those that are told

	wantsChecksums bool
	checksummed    orderstate.OrderNum // the stream has carried the checksums up to this entry
}

// Follower makes a stream a follower's, if this replica leads. cut ends the stream. While this
// replica takes over, or who joins is counted as who he was, nil comes back after a while: the
// follower is to hear a heartbeat, and to be brought again.
func (m *Member) Follower(
	ctx context.Context, hello *pb.FollowHello, cut context.CancelCauseFunc,
) (*Follower, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if hello != nil { // all else may mean something else in another protocol
		if err := m.Admits("the follower", hello.GetProtocol()); err != nil {
			return nil, err
		}
	}
	if err := m.isOf(hello.GetGroup()); err != nil {
		return nil, err
	}
	m.Learn(hello.GetMark())
	other := election.Member{Name: hello.GetReplica(), Incarnation: hello.GetIncarnation()}
	notYet := func() bool {
		p := m.role.others()[replicaID(other)]
		// A retained member that missed the takeover is about to receive the new epoch.
		missedTakeover := p != nil && p.retained && hello.GetEpoch() < uint64(m.role.epoch())
		return m.takingOver() != nil || missedTakeover || hello.GetJoining() && m.countsOnFormer(other)
	}
	if notYet() {
		ctx, cancel := context.WithTimeout(ctx, Heartbeat)
		defer cancel()
		_ = m.await(ctx, func() bool { return !notYet() })
		return nil, nil
	}
	l := m.leading()
	if l == nil {
		return nil, status.Error(codes.Unavailable, ErrNotPrimary.Text)
	}
	epoch := orderstate.Epoch(hello.GetEpoch())
	p := l.Roster.peers[replicaID(other)]
	member := p != nil && p.stage.isMember()
	switch {
	case other.Validate() != nil || other == m.Self:
		return nil, status.Errorf(codes.InvalidArgument, "understudy: %v can't follow %v", other, m.Self)
	case epoch > l.Epoch:
		l.Succession.deposed()
		return nil, status.Error(codes.Unavailable, ErrDeposed.Error())
	case !hello.GetJoining() && (!member || epoch < l.Epoch), p != nil && p.revoked:
		return nil, errNotFollower
	case hello.GetJoining() && (hello.GetLevel() < 1 || hello.GetLevel() > pb.Level(m.level()+1)):
		return nil, status.Errorf(codes.FailedPrecondition, "understudy: the group's level is %v", m.level())
	case hello.GetJoining() && !GoTogether(hello.GetVersions(), m.Versions):
		return nil, status.Errorf(codes.FailedPrecondition, "understudy: the group's version is now one of %q",
			m.Versions)
	}
	return l.admits(other, hello, cut), nil
}

// countsOnFormer says whether a joiner's former incarnation is in-sync, and has a journal. That is
// evicted first: the joiner may put another state in the journal's place, and a takeover after a
// power cut would wait for what it had (D6).
// A retained incarnation is not evicted first; the joiner's new journal can recover it instead.
func (m *Member) countsOnFormer(joiner election.Member) bool {
	return m.keeper.journal != nil && m.role.others().contains(func(p *peer) bool {
		return p.member.Name == joiner.Name && p.member != joiner && p.stage.isMember() && !p.retained
	})
}

// admits makes a stream of another replica a follower's: a backup's, or a joiner's, whose snapshot
// comes from a donor, but not from the one that it avoids.
func (l *Leading) admits(other election.Member, hello *pb.FollowHello, cut context.CancelCauseFunc) *Follower {
	m, rs, id := l.m, l.Roster, replicaID(other)
	p := rs.peers[id]
	if p != nil && p.stream != nil {
		p.stream.out.cut(errors.New("replica: another stream of the same follower"))
		rs.parted(p.stream)
	}
	if p == nil || !p.stage.isMember() {
		p = rs.peers.add(other, empty)
	}
	p.process = hello.GetProcessId()
	f := &Follower{Member: other, Leading: l, peer: p, calls: map[orderstate.Session]struct{}{},
		out: newOutbox[pb.FollowResponse](&m.Memory.Queues, cut), heard: m.Clock(),
		most: min(MaxQueueBytes, m.Memory.Bound()/4), sent: l.primary.Stable()}
	for s := range m.sources.calls {
		f.calls[s] = struct{}{}
	}
	l.primary.DetachAll(id)
	w := &pb.FollowWelcome{Protocol: m.protocol(), Group: m.group, Secret: m.secret, Mark: m.mark(), Build: m.Build,
		Incarnation: m.Self.Incarnation}
	if f.joins() {
		f.sent = l.primary.History().CutAt() // and nothing above is cut until it is in-sync
		if rs.hasRetained() {
			// The joiner may replace a retained journal, so its state must include every
			// acknowledged write. The unstable log may also be too large for its queue.
			f.sent = l.primary.Last()
		}
		f.keptAbove = f.sent
		w.KeptAbove = uint64(f.keptAbove)
		w.Donor, w.DonorAddr = rs.donor(hello)
		f.donor = w.Donor
	}
	if from := orderstate.OrderNum(hello.GetChecksumsFrom()); from > 0 {
		f.wantsChecksums, f.checksummed = true, max(from-1, f.keptAbove)
	}
	out := f.out.say()
	out.Welcome, out.EpochStart = w, l.start
	p.stream, p.lost = f, 0
	f.passedOn = m.sources.passedOn(l.primary.PendingSourceOrder()) // it may have been lost with the stream before
	rs.catchUp(f)
	return f
}

// Take takes a follower's word for what it holds (R3), and whom it hears. It says whether a joiner
// is to grow: it is counted, and must be written to in-sync.
func (f *Follower) Take(req *pb.FollowRequest) (grows bool, err error) {
	l, m, p := f.Leading, f.Leading.m, f.peer
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.Clock()
	if now-f.heard > Silence {
		f.lapsed = now
	}
	f.heard = now
	if l.over() || p.stream != f {
		return false, errNotFollower
	}
	if f.since == 0 && req.GetRestored() {
		f.since, f.moved = f.heard, f.heard
		p.stage = max(p.stage, restored)
	}
	f.executes(m.Machine.Executed(), req)
	if p.quarantined != req.GetQuarantined() || f.resyncing != req.GetResyncing() {
		p.quarantined, f.resyncing = req.GetQuarantined(), req.GetResyncing()
		m.after(moved{rare: true})
	}
	l.Roster.heardBy(f, req)
	a := req.GetAcknowledgement()
	if a == nil || orderstate.Epoch(a.GetEpoch()) != l.Epoch {
		return false, nil
	}
	k := orderstate.OrderNum(a.GetOrderNum())
	if p.retained && k < max(l.primary.Stable(), l.primary.History().CutAt()) {
		return false, errNotFollower // it cannot catch up from the log
	}
	p.inEpoch = true
	if p.stage < counted {
		if p.stage < restored || k < f.keptAbove || k > l.primary.Last() {
			return false, nil
		}
		if l.Roster.onProbation(f) {
			f.keptAbove = k // or the log would fill up meanwhile
			m.after(moved{kept: true})
			return false, nil
		}
		if f.heard-f.since < Silence && !l.Roster.hearsAll(f) { // replies to the others will wait for it (R11)
			return false, nil
		}
		// R13, grow: count it first; its acknowledgements so far count from now on.
		p.stage = counted
		m.after(moved{Moved: l.primary.Require(p.id)})
		grows = true
	}
	what, err := l.primary.Acknowledge(p.id, l.Epoch, k)
	// who lets it grow waits for a joiner, whatever was stable before it came
	m.after(moved{Moved: what, member: f.joins() || l.Roster.hasRetained()})
	return grows, err
}

// Wakes tells when there is something to send before the next heartbeat.
func (f *Follower) Wakes() <-chan struct{} { return f.out.wake }

// Next is what a follower is told now: if there is nothing else, it is a heartbeat. What is too
// large for one message comes before it, in parts.
func (f *Follower) Next() (parts []*pb.FollowResponse, last *pb.FollowResponse) {
	f.Leading.m.mu.Lock()
	f.out.message().Stable = uint64(f.Leading.primary.Stable())
	last = f.out.take()
	last.TurnTimeUs = proto.Uint64(uint64(f.Leading.m.Machine.TurnTime() / time.Microsecond))
	last.Clients = uint32(len(f.Leading.m.sources.bySession))
	last.Succeeds = f.Leading.Succession.to == f
	if f.Leading.served { // until then its own state may prove to be the wrong one
		f.tells(f.Leading.m.Machine.Digests, last)
	}
	f.sendChecksums(last)
	f.tellCalls(f.Leading.m.sources.calls, last)
	if f.Leading.m.bells.asking > 0 || !f.Leading.gate {
		last.Acknowledge = uint64(f.Leading.primary.Last())
	}
	f.Leading.m.mu.Unlock()
	return before(last), last
}

// AwaitHeld waits until a joiner that is to grow holds what was ordered by now, so that it may be
// written to in-sync (R13). It says false of one that has left.
func (f *Follower) AwaitHeld(ctx context.Context) bool {
	l, p := f.Leading, f.peer
	l.m.mu.Lock()
	defer l.m.mu.Unlock()
	if p.stream != f {
		return false // who removed it has released it
	}
	// What was stable before it was counted, it may lack: nothing else sends it that. And its
	// snapshot may hold turns that another backup doesn't yet; from a joiner that led, that one
	// couldn't get them. So everyone must hold all of it first.
	l.Roster.catchUp(f)
	target := l.primary.Last()
	err := l.m.awaitProgress(ctx, func() bool {
		held, _ := l.primary.Acknowledged(p.id)
		return p.stream != f ||
			held >= target && l.Roster.mayAdmit(target) && l.m.Clock() < l.authority
	})
	if err != nil || p.stream != f {
		return false // as above
	}
	// From here on it may be in-sync, whatever becomes of its stream: so it stays in the required
	// set until its removal from etcd is certain.
	p.stage = adding
	return true
}

// Added is what becomes of a joiner that was written to in-sync, or, with an error, wasn't. It says
// false when nobody knows, and the joiner is there: then it is to be written again.
func (f *Follower) Added(err error) (settled bool) {
	l, m, p := f.Leading, f.Leading.m, f.peer
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case err == nil && p.stream != nil:
		p.stage = inSync
		p.stream.say(0).InSync = true
		l.Roster.removeFormer(p)
		signal(l.Roster.Misses) // retained members may be evicted now
		m.Log.Info("in-sync", "joiner", p.member.String())
		m.after(moved{kept: true, rare: true})
	case err != nil && election.IsUnknown(err) && p.stream == f:
		return false
	case err == nil || election.IsUnknown(err):
		p.stage = inSync // unknown counts as not done, and may be
		f.out.cut(errors.New("replica: the joiner left, or etcd is away"))
	default:
		m.Log.Warn("a joiner can't become in-sync", "joiner", p.member.String(), "error", err)
		f.out.cut(err)
		l.Roster.remove(p)
	}
	return true
}

// Leave forgets a follower whose stream has ended.
func (f *Follower) Leave() {
	m := f.Leading.m
	m.mu.Lock()
	defer m.mu.Unlock()
	if f.Leading.Roster.parted(f) {
		m.after(moved{kept: true})
	}
}

// AwaitHeir waits for a joiner that is there, if nobody else is in-sync. It says whether this
// primary stays the last one. From now on the floor is at least two.
func (m *Member) AwaitHeir(ctx context.Context) (last bool) {
	m.awaitSuccessorReplay(ctx)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.stopping = true
	l := m.leading()
	if l == nil {
		return false
	}
	l.Roster.awaitResynced(ctx)
	for l.Roster.isLast() {
		if !l.Roster.hasJoiner() || ctx.Err() != nil {
			return true
		}
		wait, cancel := context.WithTimeout(ctx, Heartbeat)
		_ = m.await(wait, func() bool { return !l.Roster.isLast() })
		cancel()
	}
	return false
}

// Doubt notes that it isn't known whether a member was evicted.
func (m *Member) Doubt(other election.Member) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if p := m.role.others()[replicaID(other)]; p != nil {
		p.doubted = true
	}
}

// joins says whether a follower isn't in-sync yet: it gets messages with their order, and the log
// is kept for it.
func (f *Follower) joins() bool { return f.peer.stage < inSync }

// tells says what this replica's turns have said, if there were more since.
func (f *Follower) tells(d *executor.Digests, resp *pb.FollowResponse) {
	if d.Last() > f.digested || f.wantsDigests {
		last, sums := d.Newest(f.wantsDigests, f.sums) // what was told before is sent
		resp.Executed, resp.Digests, f.sums = uint64(last), sums, sums
		f.digested, f.wantsDigests = last, false
	}
}

// tellCalls passes on what sources have said of their streaming calls since.
func (f *Follower) tellCalls(said map[orderstate.Session]*pb.Streams, resp *pb.FollowResponse) {
	for s := range f.calls {
		if len(resp.Streams) == callsAtOnce {
			return // the next heartbeat goes on
		}
		delete(f.calls, s)
		if t := said[s]; t != nil { // else the session has ended
			resp.Streams = append(resp.Streams, t)
		}
	}
}

// callsAtOnce is of how many sessions one message tells: each may have wire.MaxStreams calls.
const callsAtOnce = 64

// say returns what the follower is sent next, to be added to. Bytes beyond the queue's bound cut
// the stream (R6).
func (f *Follower) say(bytes int) *pb.FollowResponse {
	f.out.grows(bytes)
	if f.out.size > f.most {
		f.out.cut(errors.New("replica: a follower's queue is full"))
	}
	return f.out.say()
}

// sayRun queues a part of the order.
func (f *Follower) sayRun(sealed *pb.Run) {
	out := f.say(len(sealed.Sealed))
	out.SourceOrderInfo = append(out.SourceOrderInfo, sealed)
}

// executes notes how far a follower says to be.
func (f *Follower) executes(here orderstate.OrderNum, req *pb.FollowRequest) {
	k := orderstate.OrderNum(req.GetExecuted())
	if k > f.executed || k >= here || req.GetQuarantined() && req.GetResyncing() {
		f.moved = f.heard
	}
	f.executed, f.full, f.wantsMark = max(f.executed, k), req.GetFull(), req.GetWantsMark()
	if req.GetWantsDigests() && !f.askedDigests {
		signal(f.out.wake)
	}
	f.wantsDigests, f.askedDigests = req.GetWantsDigests(), req.GetWantsDigests()
}
