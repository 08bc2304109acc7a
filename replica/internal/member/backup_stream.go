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
type BackupStream struct {
	Member  election.Member
	Primary *Primary

	// The member's mu guards the remaining fields.
	peer      *peer
	out       outbox[pb.ReplicateResponse]
	maxQueued int                 // bytes that may be queued in it; constant
	sent      orderstate.OrderNum // the stream has carried the order up to here
	// passedOn are messages that it gets from nobody else, and with the order (R17)
	relayed       []orderstate.MessageID
	streamReports map[orderstate.Session]struct{} // whose streaming calls it is to be told of
	lastRecv      time.Duration

	lapsed     time.Duration // when its last gap longer than the heartbeat timeout ended
	snapshotAt time.Duration // when it requested this replica's snapshot; 0 if it has not

	restoredAt   time.Duration       // when it first said to have a state; 0: it hasn't yet
	donor        string              // while joining: who gives the snapshot
	keptAbove    orderstate.OrderNum // while joining: the log is kept from here on
	executed     orderstate.OrderNum // what it says to have executed
	progressAt   time.Duration       // when that has moved, or wasn't less than what was executed here
	donatedAt    time.Duration       // when it was seen to give a joiner its snapshot; 0: never
	full         bool                // it says that it keeps too much that it hasn't executed
	ackTarget    orderstate.OrderNum // what it has to acknowledge within fullSilence, since owesSince; 0: nothing
	ackTargetAt  time.Duration
	wantsBarrier bool // a snapshot that it is to give waits for streaming calls
	resyncing    bool // it has yet to compare or replace its state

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
func (m *Member) AcceptBackup(
	ctx context.Context, hello *pb.ReplicateHello, cancelStream context.CancelCauseFunc,
) (*BackupStream, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if hello != nil { // all else may mean something else in another protocol
		if err := m.CheckProtocol("the follower", hello.GetProtocol()); err != nil {
			return nil, err
		}
	}
	if err := m.checkGroup(hello.GetGroup()); err != nil {
		return nil, err
	}
	m.ObserveStoreVersion(hello.GetStoreVersion())
	other := election.Member{Name: hello.GetReplica(), Incarnation: hello.GetIncarnation()}
	notYet := func() bool {
		p := m.role.peerSet()[replicaID(other)]
		// A retained member that missed the takeover is about to receive the new epoch.
		missedTakeover := p != nil && p.retained && hello.GetEpoch() < uint64(m.role.epoch())
		return m.takeover() != nil || missedTakeover || hello.GetJoining() && m.hasFormerIncarnation(other)
	}
	if notYet() {
		ctx, cancel := context.WithTimeout(ctx, HeartbeatInterval)
		defer cancel()
		_ = m.await(ctx, func() bool { return !notYet() })
		return nil, nil
	}
	pr := m.primary()
	if pr == nil {
		return nil, status.Error(codes.Unavailable, ErrNotPrimary.Text)
	}
	epoch := orderstate.Epoch(hello.GetEpoch())
	p := pr.Tracker.peers[replicaID(other)]
	member := p != nil && p.stage.isMember()
	switch {
	case other.Validate() != nil || other == m.Self:
		return nil, status.Errorf(codes.InvalidArgument, "understudy: %v can't follow %v", other, m.Self)
	case epoch > pr.Epoch:
		pr.Handover.stepDown()
		return nil, status.Error(codes.Unavailable, ErrDeposed.Error())
	case !hello.GetJoining() && (!member || epoch < pr.Epoch), p != nil && p.revoked:
		return nil, errEvicted
	case hello.GetJoining() && (hello.GetLevel() < 1 || hello.GetLevel() > pb.Level(m.level()+1)):
		return nil, status.Errorf(codes.FailedPrecondition, "understudy: the group's level is %v", m.level())
	case hello.GetJoining() && !VersionsCompatible(hello.GetVersions(), m.Versions):
		return nil, status.Errorf(codes.FailedPrecondition, "understudy: the group's version is now one of %q",
			m.Versions)
	}
	return pr.addStream(other, hello, cancelStream), nil
}

// countsOnFormer says whether a joiner's former incarnation is in-sync, and has a journal. That is
// evicted first: the joiner may put another state in the journal's place, and a takeover after a
// power cut would wait for what it had (D6).
// A retained incarnation is not evicted first; the joiner's new journal can recover it instead.
func (m *Member) hasFormerIncarnation(joiner election.Member) bool {
	return m.writer.journal != nil && m.role.peerSet().contains(func(p *peer) bool {
		return p.member.Name == joiner.Name && p.member != joiner && p.stage.isMember() && !p.retained
	})
}

// admits makes a stream of another replica a follower's: a backup's, or a joiner's, whose snapshot
// comes from a donor, but not from the one that it avoids.
func (pr *Primary) addStream(other election.Member, hello *pb.ReplicateHello, cancelStream context.CancelCauseFunc) *BackupStream {
	m, tr, id := pr.m, pr.Tracker, replicaID(other)
	p := tr.peers[id]
	if p != nil && p.stream != nil {
		p.stream.out.cancel(errors.New("replica: another stream of the same follower"))
		tr.removeStream(p.stream)
	}
	if p == nil || !p.stage.isMember() {
		p = tr.peers.add(other, stageEmpty)
	}
	p.process = hello.GetProcessId()
	bs := &BackupStream{Member: other, Primary: pr, peer: p, streamReports: map[orderstate.Session]struct{}{},
		out: newOutbox[pb.ReplicateResponse](&m.Memory.Queues, cancelStream), lastRecv: m.Clock(),
		maxQueued: min(MaxQueueBytes, m.Memory.Limit()/4), sent: pr.state.Stable()}
	for s := range m.clients.openStreams {
		bs.streamReports[s] = struct{}{}
	}
	pr.state.DetachAll(id)
	w := &pb.ReplicateWelcome{Protocol: m.protocol(), Group: m.group, Secret: m.secret, StoreVersion: m.storeVersion(), Build: m.Build,
		Incarnation: m.Self.Incarnation}
	if bs.isJoining() {
		bs.sent = pr.state.History().CompactedTo() // and nothing above is cut until it is in-sync
		if tr.hasRetained() {
			// The joiner may replace a retained journal, so its state must include every
			// acknowledged write. The unstable log may also be too large for its queue.
			bs.sent = pr.state.Last()
		}
		bs.keptAbove = bs.sent
		w.RetainedAbove = uint64(bs.keptAbove)
		w.Donor, w.DonorAddr = tr.donor(hello)
		bs.donor = w.Donor
	}
	if from := orderstate.OrderNum(hello.GetChecksumsFrom()); from > 0 {
		bs.wantsChecksums, bs.checksummed = true, max(from-1, bs.keptAbove)
	}
	out := bs.out.enqueue()
	out.Welcome, out.EpochStart = w, pr.start
	p.stream, p.lost = bs, 0
	bs.relayed = m.clients.relayedMessages(pr.state.PendingSourceOrder()) // it may have been lost with the stream before
	tr.catchUp(bs)
	return bs
}

// Take takes a follower's word for what it holds (R3), and whom it hears. It says whether a joiner
// is to grow: it is counted, and must be written to in-sync.
func (bs *BackupStream) Receive(req *pb.ReplicateRequest) (admit bool, err error) {
	pr, m, p := bs.Primary, bs.Primary.m, bs.peer
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.Clock()
	if now-bs.lastRecv > HeartbeatTimeout {
		bs.lapsed = now
	}
	bs.lastRecv = now
	if pr.isOver() || p.stream != bs {
		return false, errEvicted
	}
	if bs.restoredAt == 0 && req.GetRestored() {
		bs.restoredAt, bs.progressAt = bs.lastRecv, bs.lastRecv
		p.stage = max(p.stage, stageRestored)
	}
	bs.recordProgress(m.Executor.Executed(), req)
	if p.quarantined != req.GetQuarantined() || bs.resyncing != req.GetResyncing() {
		p.quarantined, bs.resyncing = req.GetQuarantined(), req.GetResyncing()
		m.notify(changes{state: true})
	}
	pr.Tracker.updateAttached(bs, req)
	a := req.GetAcknowledgement()
	if a == nil || orderstate.Epoch(a.GetEpoch()) != pr.Epoch {
		return false, nil
	}
	k := orderstate.OrderNum(a.GetOrderNum())
	if p.retained && k < max(pr.state.Stable(), pr.state.History().CompactedTo()) {
		return false, errEvicted // it cannot catch up from the log
	}
	p.inEpoch = true
	if p.stage < stageRequired {
		if p.stage < stageRestored || k < bs.keptAbove || k > pr.state.Last() {
			return false, nil
		}
		if pr.Tracker.onProbation(bs) {
			bs.keptAbove = k // or the log would fill up meanwhile
			m.notify(changes{compactable: true})
			return false, nil
		}
		if bs.lastRecv-bs.restoredAt < HeartbeatTimeout && !pr.Tracker.allAttached(bs) { // replies to the others will wait for it (R11)
			return false, nil
		}
		// R13, grow: count it first; its acknowledgements so far count from now on.
		p.stage = stageRequired
		m.notify(changes{Changes: pr.state.Require(p.id)})
		admit = true
	}
	ch, err := pr.state.Acknowledge(p.id, pr.Epoch, k)
	// who lets it grow waits for a joiner, whatever was stable before it came
	m.notify(changes{Changes: ch, acked: bs.isJoining() || pr.Tracker.hasRetained()})
	return admit, err
}

// Wakes tells when there is something to send before the next heartbeat.
func (bs *BackupStream) Ready() <-chan struct{} { return bs.out.wake }

// Next is what a follower is told now: if there is nothing else, it is a heartbeat. What is too
// large for one message comes before it, in parts.
func (bs *BackupStream) Next() (parts []*pb.ReplicateResponse, last *pb.ReplicateResponse) {
	bs.Primary.m.mu.Lock()
	bs.out.message().Stable = uint64(bs.Primary.state.Stable())
	last = bs.out.take()
	last.TurnTimeUs = proto.Uint64(uint64(bs.Primary.m.Executor.TurnTime() / time.Microsecond))
	last.Clients = uint32(len(bs.Primary.m.clients.bySession))
	last.IsSuccessor = bs.Primary.Handover.to == bs
	if bs.Primary.served { // until then its own state may prove to be the wrong one
		bs.sendDigests(bs.Primary.m.Executor.Digests, last)
	}
	bs.sendChecksums(last)
	bs.sendOpenStreams(bs.Primary.m.clients.openStreams, last)
	if bs.Primary.m.signals.ackWaiters > 0 || !bs.Primary.serving {
		last.Acknowledge = uint64(bs.Primary.state.Last())
	}
	bs.Primary.m.mu.Unlock()
	return splitResponse(last), last
}

// AwaitHeld waits until a joiner that is to grow holds what was ordered by now, so that it may be
// written to in-sync (R13). It says false of one that has left.
func (bs *BackupStream) AwaitCaughtUp(ctx context.Context) bool {
	pr, p := bs.Primary, bs.peer
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	if p.stream != bs {
		return false // who removed it has released it
	}
	// What was stable before it was counted, it may lack: nothing else sends it that. And its
	// snapshot may hold turns that another backup doesn't yet; from a joiner that led, that one
	// couldn't get them. So everyone must hold all of it first.
	pr.Tracker.catchUp(bs)
	target := pr.state.Last()
	err := pr.m.awaitProgress(ctx, func() bool {
		held, _ := pr.state.Acknowledged(p.id)
		return p.stream != bs ||
			held >= target && pr.Tracker.mayAdmit(target) && pr.m.Clock() < pr.leaseExpiry
	})
	if err != nil || p.stream != bs {
		return false // as above
	}
	// From here on it may be in-sync, whatever becomes of its stream: so it stays in the required
	// set until its removal from etcd is certain.
	p.stage = stageAdding
	return true
}

// Added is what becomes of a joiner that was written to in-sync, or, with an error, wasn't. It says
// false when nobody knows, and the joiner is there: then it is to be written again.
func (bs *BackupStream) FinishAdd(err error) (settled bool) {
	pr, m, p := bs.Primary, bs.Primary.m, bs.peer
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case err == nil && p.stream != nil:
		p.stage = stageInSync
		p.stream.enqueue(0).InSync = true
		pr.Tracker.removeFormer(p)
		signal(pr.Tracker.Departures) // retained members may be evicted now
		m.Log.Info("in-sync", "joiner", p.member.String())
		m.notify(changes{compactable: true, state: true})
	case err != nil && election.IsUnknown(err) && p.stream == bs:
		return false
	case err == nil || election.IsUnknown(err):
		p.stage = stageInSync // unknown counts as not done, and may be
		bs.out.cancel(errors.New("replica: the joiner left, or etcd is away"))
	default:
		m.Log.Warn("a joiner can't become in-sync", "joiner", p.member.String(), "error", err)
		bs.out.cancel(err)
		pr.Tracker.remove(p)
	}
	return true
}

// Leave forgets a follower whose stream has ended.
func (bs *BackupStream) Close() {
	m := bs.Primary.m
	m.mu.Lock()
	defer m.mu.Unlock()
	if bs.Primary.Tracker.removeStream(bs) {
		m.notify(changes{compactable: true})
	}
}

// AwaitHeir waits for a joiner that is there, if nobody else is in-sync. It says whether this
// primary stays the last one. From now on the floor is at least two.
func (m *Member) AwaitSuccessor(ctx context.Context) (last bool) {
	m.awaitSuccessorReplay(ctx)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.stopping = true
	pr := m.primary()
	if pr == nil {
		return false
	}
	pr.Tracker.awaitResynced(ctx)
	for pr.Tracker.isLast() {
		if !pr.Tracker.hasJoiner() || ctx.Err() != nil {
			return true
		}
		wait, cancel := context.WithTimeout(ctx, HeartbeatInterval)
		_ = m.await(wait, func() bool { return !pr.Tracker.isLast() })
		cancel()
	}
	return false
}

// Doubt notes that it isn't known whether a member was evicted.
func (m *Member) MarkEvictionUnknown(other election.Member) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if p := m.role.peerSet()[replicaID(other)]; p != nil {
		p.evictionUnknown = true
	}
}

// joins says whether a follower isn't in-sync yet: it gets messages with their order, and the log
// is kept for it.
func (bs *BackupStream) isJoining() bool { return bs.peer.stage < stageInSync }

// tells says what this replica's turns have said, if there were more since.
func (bs *BackupStream) sendDigests(d *executor.Digests, resp *pb.ReplicateResponse) {
	if d.Last() > bs.digested || bs.wantsDigests {
		last, sums := d.Newest(bs.wantsDigests, bs.sums) // what was told before is sent
		resp.Executed, resp.Digests, bs.sums = uint64(last), sums, sums
		bs.digested, bs.wantsDigests = last, false
	}
}

// tellCalls passes on what sources have said of their streaming calls since.
func (bs *BackupStream) sendOpenStreams(open map[orderstate.Session]*pb.OpenStreams, resp *pb.ReplicateResponse) {
	for s := range bs.streamReports {
		if len(resp.OpenStreams) == maxStreamReports {
			return // the next heartbeat goes on
		}
		delete(bs.streamReports, s)
		if t := open[s]; t != nil { // else the session has ended
			resp.OpenStreams = append(resp.OpenStreams, t)
		}
	}
}

// callsAtOnce is of how many sessions one message tells: each may have wire.MaxStreams calls.
const maxStreamReports = 64

// say returns what the follower is sent next, to be added to. Bytes beyond the queue's bound cut
// the stream (R6).
func (bs *BackupStream) enqueue(bytes int) *pb.ReplicateResponse {
	bs.out.addSize(bytes)
	if bs.out.size > bs.maxQueued {
		bs.out.cancel(errors.New("replica: a follower's queue is full"))
	}
	return bs.out.enqueue()
}

// sayRun queues a part of the order.
func (bs *BackupStream) enqueueRun(sealed *pb.Run) {
	out := bs.enqueue(len(sealed.Sealed))
	out.SourceOrderInfo = append(out.SourceOrderInfo, sealed)
}

// executes notes how far a follower says to be.
func (bs *BackupStream) recordProgress(here orderstate.OrderNum, req *pb.ReplicateRequest) {
	k := orderstate.OrderNum(req.GetExecuted())
	if k > bs.executed || k >= here || req.GetQuarantined() && req.GetResyncing() {
		bs.progressAt = bs.lastRecv
	}
	bs.executed, bs.full, bs.wantsBarrier = max(bs.executed, k), req.GetLogFull(), req.GetNeedsBarrier()
	if req.GetNeedsDigests() && !bs.askedDigests {
		signal(bs.out.wake)
	}
	bs.wantsDigests, bs.askedDigests = req.GetNeedsDigests(), req.GetNeedsDigests()
}
