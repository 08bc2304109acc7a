package member

import (
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// following is a backup: FIG. 10. It tells the primary which sessions it hears, on streams of their
// own; a takeover of this backup waits for these, and replies to all others wait for it (R11).
type backup struct {
	m          *Member
	state      *orderstate.Backup
	start      *pb.EpochStart // of the acknowledged epoch, once known
	inSync     bool
	missing    chan struct{} // capacity 1: messages are ordered and not held
	penalties  map[orderstate.Session]*fetchPenalty
	compared   comparison
	resync     *Resync // the attempt in progress, or nil
	recovering bool    // of who was in-sync, and may lack what others hold (D6)

	primaryClients int  // sessions connected to the primary, as it last reported
	replaysEarly   bool // it has no primary, and verifies its log before it campaigns

	staleness Staleness // of the journal from which it is recovering
}

func (*backup) public() Role                    { return RoleBackup }
func (bk *backup) epoch() orderstate.Epoch      { return bk.state.Epoch() }
func (bk *backup) history() *orderstate.History { return bk.state.History() }
func (bk *backup) stable() orderstate.OrderNum  { return bk.state.Stable() }
func (bk *backup) wasInSync() bool              { return bk.inSync }
func (*backup) peerSet() peerSet                { return nil }
func (bk *backup) asBackup() *backup            { return bk }

func newBackup(m *Member, b *orderstate.Backup, start *pb.EpochStart) *backup {
	return &backup{
		m: m, state: b, start: start, missing: make(chan struct{}, 1),
		penalties: map[orderstate.Session]*fetchPenalty{}, compared: comparison{common: m.common, since: b.Last()},
	}
}

// isHeard says whether a source has acknowledged the epoch on its stream, before which it has sent
// all that it holds (R12.1), and is trusted to send the rest.
func (bk *backup) isAttachable(cs *ClientStream) bool {
	if cs == nil || cs.acknowledged < bk.state.Epoch() {
		return false
	}
	s := bk.penalties[cs.session]
	return s == nil || s.until == 0
}

// tellAll begins anew with the primary, on a new stream: there no session is attached but those
// that are told from now on.
func (bk *backup) reportSessions() {
	bk.attachAll()
	for _, s := range bk.state.Attached() {
		if !bk.isAttachable(bk.m.clients.bySession[s]) {
			bk.detach(s)
		}
	}
}

// tellHeard tells all that are heard: on a new stream, and when the epoch has started.
func (bk *backup) attachAll() {
	for _, cs := range bk.m.clients.bySession {
		bk.maybeAttach(cs)
	}
}

// canHear: a source has sent something, or this backup's epoch has started.
func (bk *backup) maybeAttach(cs *ClientStream) {
	if bk.isAttachable(cs) && bk.state.Attach(cs.session) {
		bk.m.upstream.queueAttach(cs.session)
	}
}

// cantHear: the session's stream has ended.
func (bk *backup) detach(s orderstate.Session) {
	if number, ok := bk.state.Detach(s); ok {
		bk.m.upstream.queueDetach(s, number)
	}
}

// confirmed takes the primary's confirmations.
func (bk *backup) confirmDetached(detached []*pb.DetachConfirmation) {
	for _, d := range detached {
		bk.state.ConfirmDetach(orderstate.Session(d.GetSession()), d.GetNumber(), orderstate.OrderNum(d.GetUpTo()))
	}
}

// errUnheard ends a stream that carries nothing, while the session's messages are ordered: nothing
// tells this backup that a network drops what the source sends.
var errStreamStalled = status.Error(codes.Unavailable,
	"understudy: nothing comes on the stream, and the session's messages are ordered")

// suspect is a session whose messages had to be fetched, though its source has a stream here. Each
// fetch holds up what is ordered after the message, whoever it is of, and a crash of the primary
// meanwhile would lose that. So who makes this backup fetch again and again is as good as detached
// for a while: the primary sends its messages with the order, and only its own replies wait.
type fetchPenalty struct {
	// grows with each time that something was fetched, and goes back with each message that is
	// ordered
	score    int
	until    time.Duration // as good as detached until then; 0: no
	duration time.Duration // for how long, the last time
}

const (
	penaltyStep      = 16
	penaltyThreshold = 5 * penaltyStep / 2 // the third time, unless much was ordered between
	minPenalty       = time.Second
	maxPenalty       = time.Minute
)

// missed notes that messages have to be fetched whose sources have streams here; before has those
// of the look before.
func (bk *backup) recordFetches(ids []orderstate.MessageID, before map[orderstate.MessageID]bool) {
	now := bk.m.Clock()
	counted := map[orderstate.Session]bool{}
	for _, id := range ids {
		cs := bk.m.clients.bySession[id.Session]
		if cs == nil || cs.isRelayed(now) {
			continue
		}
		if cs.fetchingSince == 0 {
			cs.fetchingSince = now
		}
		if before[id] || counted[id.Session] || !bk.isAttachable(cs) {
			continue
		}
		counted[id.Session] = true
		s := bk.penalties[id.Session]
		if s == nil {
			s = new(fetchPenalty)
			bk.penalties[id.Session] = s
		}
		if s.score += penaltyStep; s.score >= penaltyThreshold {
			s.duration = min(max(minPenalty, 2*s.duration), maxPenalty)
			s.score, s.until = 0, now+s.duration
			bk.detach(id.Session)
		}
	}
}

// forgive tries again with those whose time is over.
func (bk *backup) expirePenalties() {
	now := bk.m.Clock()
	for n, s := range bk.penalties {
		if s.until != 0 && now >= s.until {
			s.until = 0
			bk.maybeAttach(bk.m.clients.bySession[n])
		}
	}
}

// cutUnheard ends the streams on which nothing has come for too long.
func (bk *backup) closeStalledStreams() {
	now := bk.m.Clock()
	for _, cs := range bk.m.clients.bySession {
		if cs.fetchingSince != 0 && now-cs.fetchingSince > HeartbeatTimeout {
			cs.out.cancel(errStreamStalled)
		}
	}
}

// grows acknowledges what the order has grown by, once it may, and fetches what it lacks.
func (bk *backup) handleLogGrowth(ch orderstate.Changes) {
	if ch.Missing {
		signal(bk.missing)
	}
	newest := bk.state.History().Newest(ch.Appended)
	for _, o := range newest {
		if o.Kind == orderstate.Open {
			m, _ := bk.state.History().Lookup(o.Message())
			bk.m.clients.notifyOpened(m.Nonce)
			continue
		}
		if len(bk.penalties) > 0 {
			if s := bk.penalties[o.Session]; s != nil && s.score > 0 {
				s.score--
			}
		}
	}
	if bk.m.writer.journal == nil {
		bk.acknowledgeRange(bk.state.Last()-orderstate.OrderNum(ch.Appended), bk.state.Last())
	} else if bk.m.upstream.ackPending() || slices.ContainsFunc(newest, bk.isAwaited) {
		bk.m.writer.flush(bk.history())
	}
}

// isAwaited says whether somebody waits for this backup's word that it holds an entry.
func (bk *backup) isAwaited(o orderstate.Ordered) bool {
	cs := bk.m.clients.bySession[o.Session]
	return o.Kind == orderstate.Open || cs != nil && bk.state.Started() && (cs.stable || bk.m.level() == understudy.Stable)
}

// holds acknowledges the entries above before, up to last, which this backup holds, durably if it
// must.
func (bk *backup) acknowledgeRange(before, last orderstate.OrderNum) {
	if last <= before {
		return
	}
	bk.m.upstream.maybeScheduleAck(bk.state)
	for _, o := range bk.state.History().Above(before) {
		if o.OrderNum > last {
			return
		}
		switch {
		case !bk.isAwaited(o):
		case o.Kind == orderstate.Open:
			bk.m.upstream.scheduleAck()
		default:
			bk.m.clients.bySession[o.Session].acknowledge(bk.state)
		}
	}
}

// says is what a backup says now.
func (bk *backup) nextRequest(u *Upstream) *pb.ReplicateRequest {
	req := &pb.ReplicateRequest{
		Restored: true, Executed: uint64(bk.m.stateOrderNum(bk.m.standby)),
		LogFull: bk.isFull(), NeedsBarrier: bk.m.blockedSnapshots > 0, NeedsDigests: bk.compared.needsHistory(),
		Quarantined: bk.m.Quarantined(), Resyncing: bk.m.Quarantine.Pending(),
	}
	u.drainSessionChanges(req)
	if e, k, ok := bk.state.Acknowledgement(); ok {
		req.Acknowledgement = &pb.Acknowledgement{Epoch: uint64(e), OrderNum: uint64(k)}
		u.acked = k
	}
	return req
}

// isFull says whether the log is three quarters full.
func (bk *backup) isFull() bool { return bk.m.Memory.Log.Bytes() >= bk.m.Memory.LogLimit()/4*3 }

// followed takes one message of the primary. It takes mu.
func (bk *backup) handleResponse(u *Upstream, resp *pb.ReplicateResponse) error {
	announced, err := wire.RunsFromProto(resp.GetSourceOrderInfo())
	if err != nil {
		return err
	}
	runs := bk.m.verifyRuns(announced)
	bk.m.mu.Lock()
	defer bk.m.mu.Unlock()
	u.recordRecv(bk.m.Clock())
	bk.m.suspicion = nil
	if resp.TurnTimeUs != nil { // the last part of a message
		bk.primaryClients = int(min(resp.GetClients(), maxSessions))
	}
	var ch changes
	defer func() { bk.m.notify(ch) }() // what has moved has, whatever is wrong with the rest
	if s := resp.GetEpochStart(); s != nil && orderstate.Epoch(s.GetEpoch()) == bk.state.Epoch() {
		started, err := bk.state.Start(orderstate.Epoch(s.GetEpoch()), orderstate.OrderNum(s.GetFirstOrderNum()),
			wire.StartsFromProto(s.GetEarlier()))
		if errors.As(err, new(*orderstate.DivergedError)) {
			bk.m.end(err) // before the start can reach the journal
		}
		if err != nil {
			return err
		}
		ch.Changes = started
		bk.start, bk.replaysEarly = s, false
		bk.m.dropSuperseded(bk.history())
		bk.m.raiseLevel(understudy.Level(s.GetLevel()) - 1) // the store's word may come late
		bk.m.raiseProtocol(s.GetProtocol())
		bk.attachAll()
		u.scheduleAck()
		ch.runnable, ch.state = true, true
	}
	for _, m := range resp.GetMessages() {
		logged, err := bk.logMessage(&u.incoming, m)
		if err != nil {
			return err
		}
		ch.Changes = ch.Merge(logged)
		if cs := bk.m.clients.bySession[orderstate.Session(m.GetSession())]; cs != nil && bk.isAttachable(cs) {
			cs.fetchingSince, cs.lastRelayAt = 0, bk.m.Clock()
		}
	}
	received, err := bk.receive(runs)
	if err != nil {
		return err
	}
	ch.Changes = ch.Merge(received)
	ch.Changes = ch.Merge(bk.state.LearnStable(bk.state.Epoch(), orderstate.OrderNum(resp.GetStable())))
	bk.m.storeChecksums(resp.GetChecksums(), bk.state.Last()+maxLog)
	if bk.m.standby.update(u, resp) {
		ch.runnable = true
	}
	bk.confirmDetached(resp.GetDetached())
	for _, t := range resp.GetOpenStreams() {
		if err := bk.m.clients.setOpenStreams(orderstate.Session(t.GetSession()), t); err != nil {
			return err
		}
	}
	if u.handleAckRequest(orderstate.OrderNum(resp.GetAcknowledge())) {
		bk.m.writer.flush(bk.history())
	}
	if resp.GetInSync() && !bk.inSync {
		bk.inSync = true
		bk.m.Log.Info("joined", "epoch", bk.state.Epoch(), "at", bk.state.Last())
		ch.state = true
	}
	ch.compactable = true
	bk.maybeFinishRecovery()
	return bk.receiveDigests(u, resp)
}

// catchesUp: an heir holds all from before its epoch, and so is a backup like any other.
func (bk *backup) maybeFinishRecovery() {
	if bk.recovering && bk.state.Started() && bk.state.Last()+1 >= orderstate.OrderNum(bk.start.GetFirstOrderNum()) {
		bk.recovering = false
	}
}

// receive is FIG. 10 for announcements that were checked.
func (bk *backup) receive(runs []orderstate.Run) (ch orderstate.Changes, err error) {
	for _, r := range runs {
		received, err := bk.state.Receive(r)
		if err != nil {
			if !errors.As(err, new(*orderstate.UnstableError)) {
				bk.m.end(err)
			}
			return ch, err
		}
		ch = ch.Merge(received)
	}
	return ch, nil
}

// logMessage logs a message that a peer has sent, once the last part of it has come.
func (bk *backup) logMessage(stream *messageAssembler, p *pb.LoggedMessage) (ch orderstate.Changes, err error) {
	p, err = stream.add(p)
	if p == nil {
		return ch, err
	}
	m, err := bk.m.decodeMessage(p)
	if err == nil {
		_, ch = bk.state.AddMessage(m)
	}
	return ch, err
}

// late says whether a message that is lacked since then must be fetched: its source's stream has
// brought nothing for as long, or later messages, or is too slow. Large messages are long on their
// way, and to fetch them would make that longer.
func (bk *backup) shouldFetch(id orderstate.MessageID, since, now time.Duration) bool {
	if now-since < FetchDelay {
		return false
	}
	cs := bk.m.clients.bySession[id.Session]
	return cs == nil || cs.dropped || cs.frames >= id.SeqNum || now-since >= maxFetchDelay ||
		now-cs.lastFrameAt >= FetchDelay && !cs.isRelayed(now)
}
