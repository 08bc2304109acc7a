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
	"github.com/understudy-rpc/understudy/replica/internal/membership"
)

// BackupStream is the primary's end of the replication stream of a backup or a joiner.
type BackupStream struct {
	Member  election.Member
	Primary *Primary

	// The member's mu guards the remaining fields.
	peer      *peer
	out       sendQueue[pb.ReplicateResponse]
	maxQueued int                 // limit of out in bytes; constant
	sent      orderstate.OrderNum // last order entry queued on this stream
	// relayed lists the requests of low-rate clients to send with the next order entries.
	expedited     orderstate.OrderNum // the last entry that sendExpedited has covered
	relayed       []orderstate.MessageID
	streamReports map[orderstate.Session]struct{} // sessions whose open streams must be forwarded
	lastRecv      time.Duration
	stamp         time.Duration // the newest stamp sent

	lapsed     time.Duration // when the peer last resumed after a heartbeat timeout
	snapshotAt time.Duration // when it requested this replica's snapshot; 0 if it has not

	restoredAt   time.Duration       // when the peer first reported a restored state, or 0
	keptAbove    orderstate.OrderNum // while joining: the log is retained above this entry
	executed     orderstate.OrderNum // as the peer last reported
	progressAt   time.Duration       // when executed last advanced or was up to date
	resyncedAt   time.Duration       // when the peer was last seen resynchronising, or 0
	full         bool                // the peer reports that its log is nearly full
	ackTarget    orderstate.OrderNum // entry whose acknowledgement checkAckLag is timing, or 0
	ackTargetAt  time.Duration
	wantsBarrier bool // open streaming calls block the peer's snapshot
	resyncing    bool // it has yet to compare or replace its state

	catchingUp    bool // the joiner spools this stream
	caughtUpAt    time.Duration
	receivedAt    time.Duration // when the joiner last received more of the log or was up to date
	receivedBytes uint64
	pace          pace
	lastAtConnect orderstate.OrderNum // the primary's last entry when the joiner connected

	turns    turnTimer // since the peer was last up to date
	paused   bool      // its Snapshot or Restore is running
	mayPause bool

	digested     orderstate.OrderNum // last entry whose digest was sent
	wantsDigests bool                // the peer needs earlier digests to locate a mismatch
	askedDigests bool                // its last message asked for them
	sums         []uint64            // reusable buffer for digests

	wantsChecksums bool
	checksummed    orderstate.OrderNum // the stream has carried the checksums up to this entry

	methods  []*pb.MethodOptions // from the backup's hello
	timeline *pb.Timeline        // the last one sent
}

// AcceptBackup registers a replication stream at the primary. During a takeover, or while a
// joiner's former incarnation is still in-sync, it waits briefly and returns nil, nil. The caller
// must then send a heartbeat and retry.
func (m *Member) AcceptBackup(
	ctx context.Context, hello *pb.ReplicateHello, cancelStream context.CancelCauseFunc,
) (*BackupStream, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if hello != nil { // check first: the other fields depend on the protocol version
		if err := m.CheckProtocol("the backup", hello.GetProtocol()); err != nil {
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
		// A member that was down during the takeover, but not evicted, will soon receive Prepare.
		missedTakeover := p != nil && p.retained && hello.GetEpoch() < uint64(m.role.epoch())
		return m.takeover() != nil || missedTakeover || hello.GetJoining() && m.hasFormerIncarnation(other)
	}
	if notYet() {
		ctx, cancel := context.WithTimeout(ctx, m.Timeouts().Heartbeat())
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
		return nil, status.Errorf(codes.InvalidArgument, "understudy: %v cannot be a backup of %v", other, m.Self)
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

// hasFormerIncarnation reports whether a joiner's former incarnation must be evicted first, because
// it is in-sync and the joiner may overwrite its journal, which power failure recovery would need.
// One kept in-sync only for MinInSync is exempt, because the new journal can recover it.
func (m *Member) hasFormerIncarnation(joiner election.Member) bool {
	return m.Journal.Enabled() && m.role.peerSet().contains(func(p *peer) bool {
		return p.member.Name == joiner.Name && p.member != joiner && p.stage.isMember() && !p.retained
	})
}

// addStream registers the stream of a backup or a joiner, and chooses a joiner's snapshot donor.
func (pr *Primary) addStream(
	other election.Member, hello *pb.ReplicateHello, cancelStream context.CancelCauseFunc,
) *BackupStream {
	m, tr, id := pr.m, pr.Tracker, replicaID(other)
	p := tr.peers[id]
	if p != nil && p.stream != nil {
		p.stream.out.cancel(errors.New("replica: replaced by a newer stream from the same backup"))
		tr.removeStream(p.stream)
	}
	if p == nil || !p.stage.isMember() {
		p = tr.peers.add(other, stageEmpty)
	}
	p.process, p.standing = hello.GetProcessId(), membership.Standing(hello.GetStanding())
	if m.recordWall(p, hello.GetWall()); pr.state.History().LastTime() == 0 {
		_ = pr.adjustTime(pr.Ctx) // before the first entry fixes the time; it orders nothing until then
	}
	bs := &BackupStream{Member: other, Primary: pr, peer: p, streamReports: map[orderstate.Session]struct{}{},
		out: newSendQueue[pb.ReplicateResponse](&m.Memory.Queues, cancelStream), lastRecv: m.Clock(),
		maxQueued: min(MaxQueueBytes, m.Memory.Limit()/4), sent: pr.state.Stable(), methods: hello.GetMethods()}
	for s := range m.clients.openStreams {
		bs.streamReports[s] = struct{}{}
	}
	pr.state.DetachAll(id)
	w := &pb.ReplicateWelcome{Protocol: m.protocol(), Group: m.group, Secret: m.secret, StoreVersion: m.storeVersion(),
		Build: m.Build, Methods: pr.methodsFor(bs),
		Incarnation: m.Self.Incarnation}
	if bs.isJoining() {
		bs.sent = pr.state.History().CompactedTo()
		if tr.hasRetained() {
			// Start the joiner at the log's end. It may overwrite a failed member's journal, so it
			// needs every acknowledged write.
			bs.sent = pr.state.Last()
		}
		bs.keptAbove, bs.catchingUp, bs.receivedAt = bs.sent, !p.stage.isMember(), m.Clock()
		bs.pace, bs.lastAtConnect = pace{at: m.Clock(), last: pr.state.Last()}, pr.state.Last()
		w.RetainedAbove = uint64(bs.keptAbove)
		w.Donor, w.DonorAddr = tr.donor(hello)
	}
	if from := orderstate.OrderNum(hello.GetChecksumsFrom()); from > 0 {
		bs.wantsChecksums, bs.checksummed = true, max(from-1, bs.keptAbove)
	}
	out := bs.out.enqueue()
	out.Welcome, out.EpochStart = w, pr.start
	p.stream, p.lost = bs, 0
	bs.relayed = m.clients.relayedMessages(pr.state.PendingSourceOrder()) // the old stream may have lost them
	tr.catchUp(bs)
	m.notify(changes{state: true}) // a joiner ends the steady state
	return bs
}

// Receive processes a backup's acknowledgement and session changes. It returns true when a joiner
// has entered the required set and the caller must add it to the in-sync set in the store.
func (bs *BackupStream) Receive(req *pb.ReplicateRequest) (admit bool, err error) {
	pr, m, p := bs.Primary, bs.Primary.m, bs.peer
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.Clock()
	if now-bs.lastRecv > bs.Primary.m.Timeouts().Failure() {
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
	if req.GetLogFull() && !bs.full { // it may have to be evicted
		m.notify(changes{state: true})
	}
	bs.recordProgress(m.Executor.Executed(), req)
	bs.recordPause(req.GetPaused(), req.GetWantsPause())
	if bs.isJoining() {
		bs.recordReceipt(req)
	}
	if s := membership.Standing(req.GetStanding()); p.standing != s || bs.resyncing != req.GetResyncing() {
		p.standing, bs.resyncing = s, req.GetResyncing()
		m.notify(changes{state: true})
	}
	m.recordWall(p, req.GetWall())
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
	bs.receiveEcho(req, now)
	if p.stage < stageRequired {
		if bs.catchingUp || k < bs.keptAbove || k > pr.state.Last() || pr.Tracker.onProbation(bs) {
			return false, nil
		}
		if bs.lastRecv-bs.caughtUpAt < bs.Primary.m.Timeouts().Failure() && !pr.Tracker.allAttached(bs) {
			return false, nil // let clients connect to the joiner first, or admitting it would delay their replies
		}
		// Require the joiner's acknowledgements before it can be elected (membership order rule).
		p.stage = stageRequired
		m.notify(changes{Changes: pr.state.Require(p.id)})
		admit = true
	}
	ch, err := pr.state.Acknowledge(p.id, pr.Epoch, k)
	// AwaitCaughtUp waits for a joiner's acknowledgement even if the stable point does not move.
	m.notify(changes{Changes: ch, acked: bs.isJoining() || pr.Tracker.hasRetained()})
	return admit, err
}

// Ready returns a channel that is signalled when a message is due before the next heartbeat.
func (bs *BackupStream) Ready() <-chan struct{} { return bs.out.wake }

// Next dequeues the next message, which is at least a heartbeat. Oversized content is returned in
// parts, which must be sent first.
func (bs *BackupStream) Next() (parts []*pb.ReplicateResponse, last *pb.ReplicateResponse) {
	bs.Primary.m.mu.Lock()
	if bs.catchingUp && bs.peer.stream == bs {
		bs.fillFromLog()
	}
	bs.out.message().Stable = uint64(bs.Primary.state.Stable())
	last = bs.out.take()
	last.TurnTimeUs = proto.Uint64(uint64(bs.Primary.m.Executor.TurnTime() / time.Microsecond))
	last.Clients = uint32(len(bs.Primary.m.clients.bySession) - len(bs.Primary.m.clients.forwarding))
	last.MayPause = bs.mayPause
	last.IsSuccessor = bs.Primary.Handover.to == bs
	if bs.Primary.served { // send no digests before serving: the primary's own state may still prove wrong
		bs.sendDigests(bs.Primary.m.Executor.Digests, last)
	}
	bs.sendStamp(last)
	bs.Primary.sendTime(last)
	bs.sendTimeline(last)
	bs.sendChecksums(last)
	bs.sendOpenStreams(bs.Primary.m.clients.openStreams, last)
	if bs.Primary.m.signals.ackWaiters > 0 || len(bs.Primary.stableWaiters) > 0 || !bs.Primary.serving ||
		bs.expedited > bs.Primary.state.Stable() {
		last.Acknowledge = uint64(bs.Primary.state.Last())
	}
	bs.Primary.m.mu.Unlock()
	return splitResponse(last), last
}

// AwaitCaughtUp waits until a joiner has all entries ordered so far and may be added to the in-sync
// set. It returns false if the joiner disconnects or ctx ends.
func (bs *BackupStream) AwaitCaughtUp(ctx context.Context) bool {
	pr, p := bs.Primary, bs.peer
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	if p.stream != bs {
		return false // removeStream has taken it out of the required set
	}
	// The joiner may be missing entries that became stable before it was required. Its snapshot may
	// also include entries that another backup is missing, and that the joiner could not supply as
	// primary. So wait until all members have the whole log.
	pr.Tracker.catchUp(bs)
	target := pr.state.Last()
	err := pr.m.awaitProgress(ctx, func() bool {
		held, _ := pr.state.Acknowledged(p.id)
		return p.stream != bs ||
			held >= target && pr.Tracker.mayAdmit(target) && pr.isConfirmed(pr.m.Clock())
	})
	if err != nil || p.stream != bs {
		return false
	}
	// From now on etcd may list the joiner as in-sync, even if its stream closes. It stays in the
	// required set until its removal from etcd is certain.
	p.stage = stageAdding
	return true
}

// FinishAdd applies the result of adding a joiner to the in-sync set. It returns false if the
// store did not answer and the joiner is still connected; the caller must then retry.
func (bs *BackupStream) FinishAdd(err error) (settled bool) {
	pr, m, p := bs.Primary, bs.Primary.m, bs.peer
	m.mu.Lock()
	defer m.mu.Unlock()
	timedOut := errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled)
	switch {
	case err == nil && p.stream != nil:
		p.stage = stageInSync
		p.stream.enqueue(0).InSync = true
		pr.Tracker.removeFormer(p)
		m.Timeline.expect(pr.Tracker.availableNames())
		m.recordEvent(&pb.Event{Kind: EventJoin, Replica: p.member.Name})
		signal(pr.Tracker.Departures) // failed members that were kept for MinInSync may be evicted now
		m.Log.Info("added joiner to the in-sync set", "joiner", p.member.String())
		m.notify(changes{compactable: true, state: true})
	case (timedOut || election.IsUnknown(err)) && p.stream == bs:
		return false
	case err == nil || election.IsUnknown(err):
		p.stage = stageInSync // etcd may list the joiner, so treat it as in-sync until it is evicted
		bs.out.cancel(errors.New("replica: the joiner disconnected or etcd is unreachable"))
	default:
		m.Log.Warn("failed to add joiner to the in-sync set", "joiner", p.member.String(), "err", err)
		bs.out.cancel(err)
		pr.Tracker.remove(p)
	}
	return true
}

// Close unregisters the stream after it has ended.
func (bs *BackupStream) Close() {
	m := bs.Primary.m
	m.mu.Lock()
	defer m.mu.Unlock()
	bs.Primary.Tracker.removeStream(bs)
}

// AwaitSuccessor waits for a connected joiner if no backup is in-sync. It reports whether this
// primary remains the last in-sync replica. From now on the primary never evicts its last backup.
func (m *Member) AwaitSuccessor(ctx context.Context) (last bool) {
	m.awaitSuccessorReplay(ctx)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.markStopping()
	pr := m.primary()
	if pr == nil {
		return false
	}
	pr.Tracker.awaitResynced(ctx)
	for pr.Tracker.isLast() {
		if !pr.Tracker.expectsSuccessor() || ctx.Err() != nil {
			return true
		}
		wait, cancel := context.WithTimeout(ctx, PollInterval)
		_ = m.await(wait, func() bool { return !pr.Tracker.isLast() })
		cancel()
	}
	return false
}

// MarkEvictionUnknown records that an attempt to evict a member had an unknown outcome.
func (m *Member) MarkEvictionUnknown(other election.Member) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if p := m.role.peerSet()[replicaID(other)]; p != nil {
		p.evictionUnknown = true
	}
}

// isJoining reports whether the peer is not yet in-sync. The primary retains the log for a joiner,
// and sends it all requests along with their order.
func (bs *BackupStream) isJoining() bool { return bs.peer.stage < stageInSync }

// sendDigests adds the digests of newly executed entries to resp.
func (bs *BackupStream) sendDigests(d *executor.Digests, resp *pb.ReplicateResponse) {
	if d.Last() > bs.digested || bs.wantsDigests {
		last, sums := d.Newest(bs.wantsDigests, bs.sums) // the previous message was sent, so reuse its buffer
		resp.Executed, resp.Digests, bs.sums = uint64(last), sums, sums
		bs.digested, bs.wantsDigests = last, false
	}
}

// sendOpenStreams forwards the clients' latest reports of their open streaming calls.
func (bs *BackupStream) sendOpenStreams(open map[orderstate.Session]*pb.OpenStreams, resp *pb.ReplicateResponse) {
	for s := range bs.streamReports {
		if len(resp.OpenStreams) == maxStreamReports {
			return // the next heartbeat carries the rest
		}
		delete(bs.streamReports, s)
		if t := open[s]; t != nil { // nil if the session has ended
			resp.OpenStreams = append(resp.OpenStreams, t)
		}
	}
}

// maxStreamReports limits the reports per message. Each can list wire.MaxStreams calls.
const maxStreamReports = 64

// enqueue is like reserve, and also wakes the sender.
func (bs *BackupStream) enqueue(bytes int) *pb.ReplicateResponse {
	signal(bs.out.wake)
	return bs.reserve(bytes)
}

// reserve accounts for more bytes and returns the pending message to add them to. It closes the
// stream if the queue overflows, so that a slow backup cannot delay calls.
func (bs *BackupStream) reserve(bytes int) *pb.ReplicateResponse {
	bs.out.addSize(bytes)
	if bs.out.size > bs.maxQueued && !bs.catchingUp {
		bs.out.cancel(errors.New("replica: the backup's send queue is full"))
	}
	return bs.out.message()
}

func (bs *BackupStream) enqueueRun(sealed *pb.Run) {
	out := bs.enqueue(len(sealed.Sealed))
	out.SourceOrderInfo = append(out.SourceOrderInfo, sealed)
}

// recordProgress records how far the backup has executed. here is the primary's own position.
func (bs *BackupStream) recordProgress(here orderstate.OrderNum, req *pb.ReplicateRequest) {
	k := orderstate.OrderNum(req.GetExecuted())
	bs.turns.observe(bs.lastRecv, here, bs.Primary.state.Last())
	if k >= bs.Primary.state.Last() {
		bs.turns.longest = 0
	}
	repairing := membership.Standing(req.GetStanding()).Has(membership.Quarantined) && req.GetResyncing()
	if k > bs.executed || k >= here || bs.paused && !req.GetPaused() || repairing {
		bs.progressAt = bs.lastRecv
	}
	bs.executed, bs.full, bs.wantsBarrier = max(bs.executed, k), req.GetLogFull(), req.GetNeedsBarrier()
	if req.GetNeedsDigests() && !bs.askedDigests {
		signal(bs.out.wake)
	}
	bs.wantsDigests, bs.askedDigests = req.GetNeedsDigests(), req.GetNeedsDigests()
}
