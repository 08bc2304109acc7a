package member

import (
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// brought is what a message of the source has brought, checked.
type clientBatch struct {
	messages []orderstate.Message // of the frames that are whole now
	stable   bool                 // a frame is at Stable
	runs     []orderstate.Run     // reflected
}

// check reads what must be right of a message of the source, whatever this member is.
func (cm *common) decodeClientBatch(req *pb.AttachRequest, assembler *wire.Assembler) (b clientBatch, err error) {
	if req.GetHello() != nil {
		return b, errors.New("a second hello")
	}
	frames := req.GetFrames()
	if req.GetCallEpoch() != 0 {
		if err = cm.checkCalls(frames, req.GetMetadata()); err != nil {
			return b, err
		}
		frames = nil
	}
	if len(frames) > 0 {
		b.messages = make([]orderstate.Message, 0, len(frames))
	}
	for _, chunk := range frames {
		f, err := assembler.Add(chunk)
		if err != nil {
			return b, err
		}
		if f == nil {
			continue
		}
		if f.GetGroup() != cm.group {
			return b, fmt.Errorf("a frame for group %x, this is a replica of group %x", f.GetGroup(), cm.group)
		}
		id, answeredUpTo := wire.FrameMessage(f)
		b.stable = b.stable || f.GetLevel() == pb.Level_LEVEL_STABLE
		b.messages = append(b.messages, cm.Message(id, answeredUpTo, f.GetMethod(), f.GetMessage()))
	}
	announced, err := wire.RunsFromProto(req.GetDestOrderInfo())
	if err != nil {
		return b, err
	}
	if n := len(req.GetCompleted().GetAbove()); n > maxOutstanding/8 {
		return b, fmt.Errorf("%d bytes say which calls have ended, at most %d may", n, maxOutstanding/8)
	}
	b.runs = cm.verifyRuns(announced)
	// no good source has one: it reflects what replicas have sealed
	if forged := len(announced) - len(b.runs); forged > 0 {
		return b, fmt.Errorf(
			"%d announcements whose seals don't fit: the source has changed them, or they are another group's", forged,
		)
	}
	return b, nil
}

// Take takes one message of the source: frames to the log, announcements to FIG. 10. Only the one
// who receives calls it.
func (cs *ClientStream) Receive(req *pb.AttachRequest) error {
	m, assembler := cs.m, &cs.assembler
	b, err := m.decodeClientBatch(req, assembler)
	if err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if cs.closed {
		return errors.New("the stream has ended") // what gRPC had received before must leave nothing behind
	}
	if !cs.bound {
		return errors.New("a source must wait for its welcome")
	}
	if req.GetCallEpoch() != 0 {
		if err := cs.recordCalls(cs.session, req.GetFrames()); err != nil {
			return err
		}
	}
	cs.stable = cs.stable || b.stable
	if cs.recordProgress(b.messages, assembler) { // nothing else says that a message is on its way
		cs.lastFrameAt, cs.fetchingSince = m.Clock(), 0
	}
	cs.accountPartial(assembler)
	for _, msg := range b.messages {
		if msg.Session != cs.session {
			return fmt.Errorf("a frame of session %d on the stream of session %d", msg.Session, cs.session)
		}
		cs.dropped = !cs.logFrame(msg) || cs.dropped
		if !cs.dropped {
			cs.frames = max(cs.frames, msg.SeqNum)
		}
	}
	if cs.frames-cs.framesAcked >= maxUnackedFrames {
		signal(cs.out.wake)
	}
	if err := m.clients.receiveReflected(cs, b.runs); err != nil {
		return err
	}
	cs.handleControl(req)
	if pr := m.primary(); pr != nil && req.GetOpenStreams() != nil {
		pr.Tracker.forwardOpenStreams(cs.session)
	}
	return m.clients.setOpenStreams(cs.session, req.GetOpenStreams())
}

// says takes what the source says of itself: what it waits for, which of its calls have ended, and
// which epochs it knows.
func (cs *ClientStream) handleControl(req *pb.AttachRequest) {
	if w := req.GetOrderRequest(); w != nil {
		cs.handleOrderRequest(w)
	}
	if e := req.GetCompleted(); e != nil {
		if cs.completed = e; cs.m.Clock()-cs.completedAt >= completedInterval {
			cs.applyCompleted()
		}
	}
	cs.knownEpoch = max(cs.knownEpoch, orderstate.Epoch(req.GetKnownEpoch()))
	if req.GetPing() {
		cs.out.enqueue().Pong = true
		pr := cs.m.primary()
		cs.out.enqueue().LeaseExpired = pr != nil && pr.leaseExpiry <= cs.m.Clock()
	}
	cs.m.suspicion.addWitness(cs.session, req.GetWitness())
	if cs.ticks.record(req.GetTick(), cs.m.Clock()) {
		cs.m.notify(changes{state: true}) // what its streaming calls say may leave
	}
	e := orderstate.Epoch(req.GetAcknowledgedEpoch())
	if e <= cs.acknowledged {
		return
	}
	cs.acknowledged = e
	switch role := cs.m.role.(type) {
	case *Takeover:
		if e == role.epoch() {
			role.handleSessionAck(cs.session)
		}
	case *backup:
		role.maybeAttach(cs)
		cs.m.suspicion.sendProbe(cs) // a client that has just connected may be the missing witness
	}
}

// brings says whether the stream gets on: a source sends frames in the order of their seqNums. What
// comes again may come for ever.
func (cs *ClientStream) recordProgress(messages []orderstate.Message, frames *wire.Assembler) bool {
	isNew := len(messages) == 0 && frames.PendingSeqNum() > cs.newest
	for _, m := range messages {
		if m.SeqNum > cs.newest {
			cs.newest, isNew = m.SeqNum, true
		}
	}
	return isNew
}

// reflected takes announcements that a source reflects: FIG. 9 at the primary, FIG. 10 at a backup,
// R12 in a takeover.
func (cl *clients) receiveReflected(cs *ClientStream, runs []orderstate.Run) error {
	if len(runs) == 0 {
		return nil
	}
	switch role := cl.m.role.(type) {
	case *Primary:
		for _, r := range runs {
			role.state.Receive(cs.session, 0, []orderstate.Envelope{r.Envelope})
		}
	case *Takeover:
		for _, r := range runs {
			if r.Epoch >= role.epoch() {
				continue
			}
			if err := role.state.MergeSession([]orderstate.Run{r}); err != nil {
				return err
			}
		}
	case *backup:
		received, err := role.receive(runs)
		if err != nil {
			return err
		}
		cl.m.notify(changes{Changes: received})
	}
	return nil
}

// newEpoch tells the source who was elected (R12.1).
func (cs *ClientStream) sendNewEpoch() {
	if !cs.bound {
		return // its welcome says it
	}
	m := cs.m
	cs.out.enqueue().NewEpoch = newEpochToProto(m.role.epoch(), m.Self, m.fence)
}

// lead tells the source where the epoch of this primary starts, and its required set (R12.4).
func (cs *ClientStream) sendEpochStart(start *pb.EpochStart, set *pb.RequiredSet) {
	if !cs.bound {
		return // its welcome says all that
	}
	out := cs.out.enqueue()
	out.EpochStart, out.RequiredSet = cs.filterStarts(start), set
}

// sourceRun bounds the entries of a run on a source's stream, so that no message on it is larger
// than least.
var maxClientRun = wire.MinEntries(wire.ChunkSize)

// announce sends the source a run of this primary's, but for what its stream has carried already
// (R5). The source holds what is below the run, or it is stable, or announced.
func (cs *ClientStream) announce(r orderstate.Run) {
	if cs.announced >= r.First {
		_, r = splitRun(r, int(min(cs.announced, r.Last())-r.First+1))
	}
	for r.Count > 0 {
		var run orderstate.Run
		run, r = splitRun(r, min(r.Count, maxClientRun))
		cs.announced = run.Last()
		cs.addRun(cs.m.seal.Close(run))
	}
}

// addRun queues one announcement.
func (cs *ClientStream) addRun(run orderstate.Announcement) {
	if cs.reserve(len(run.Sealed), 0) {
		out := cs.out.enqueue()
		out.SourceOrderInfo = append(out.SourceOrderInfo, wire.RunToProto(run, false))
	}
}

// waits answers a source that waits under R1: a null message with what it lacks (R4). One that
// waits for room hears what is stable, and again when that has moved.
func (cs *ClientStream) handleOrderRequest(w *pb.OrderRequest) {
	pr := cs.m.servingPrimary()
	if pr == nil || orderstate.Epoch(w.GetEpoch()) != pr.state.Epoch() {
		return
	}
	p := pr.state
	if w.GetStable() {
		if cs.sendStable(p); p.Stable() < p.Last() {
			pr.stableWaiters[cs] = struct{}{} // the backups, whose logs are as full, acknowledge unasked
		}
		return
	}
	r := p.Multicast(cs.session, orderstate.OrderNum(w.GetHeldUpTo()), p.Last(), nil)
	if r.Count > wire.MaxRun {
		r, _ = splitRun(r, wire.MaxRun)
	}
	cs.dropQueuedRuns()        // what isn't sent is in what it lacks, or it holds it
	cs.announced = r.First - 1 // what it lacks it is told again
	cs.announce(r)
	cs.out.enqueue().RequiredSet = pr.required()
	cs.sendStable(p)
}

// declares drops the replies that the source has said not to need.
func (cs *ClientStream) applyCompleted() {
	if cs.completed != nil {
		cs.m.Executor.DiscardReplies(cs.session, orderstate.SeqNum(cs.completed.GetUpTo()), cs.completed.GetAbove())
		cs.completed, cs.completedAt = nil, cs.m.Clock()
	}
}

// fewStarts are told to whoever asks: it takes more to find out who needs them.
const maxUnfilteredStarts = 16

// starts is where an epoch starts, without those before it that decide nothing for the source: it
// knows of them, or they start before its session was opened. Sources take no more than 1,024.
func (cs *ClientStream) filterStarts(s *pb.EpochStart) *pb.EpochStart {
	if len(s.GetEarlier()) <= maxUnfilteredStarts {
		return s
	}
	mine := &pb.EpochStart{Epoch: s.Epoch, FirstOrderNum: s.FirstOrderNum, Stable: s.Stable, Level: s.Level,
		Protocol: s.Protocol}
	for _, e := range s.Earlier {
		if orderstate.Epoch(e.GetEpoch()) > cs.knownEpoch && e.GetFirstOrderNum() > uint64(cs.session) {
			mine.Earlier = append(mine.Earlier, e)
		}
	}
	return mine
}

// unqueue takes all announcements back that aren't sent.
func (cs *ClientStream) dropQueuedRuns() {
	if out := cs.out.next; out != nil {
		for _, r := range out.SourceOrderInfo {
			cs.out.addSize(-len(r.Sealed))
		}
		out.SourceOrderInfo = nil
	}
}

// TellLazily tells one of so many parts of the sources what is told lazily: to tell many at once
// holds up calls.
func (m *Member) SendPeriodicUpdates(part, parts orderstate.Session) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for s, cs := range m.clients.bySession {
		if s%parts == part {
			cs.sendPeriodicUpdate()
		}
	}
	for s := range m.clients.openStreams {
		if s%parts == part {
			m.clients.pruneAbandoned(s) // what has ended here since the source has said that it doesn't have it
		}
	}
}

// tellLazily acknowledges what frames the source has sent since it was last told; and tells it, if
// it makes no calls, what has become stable of its own, so that it can forget that.
func (cs *ClientStream) sendPeriodicUpdate() {
	cs.applyCompleted()
	if cs.frames > cs.framesAcked {
		signal(cs.out.wake)
	}
	if cs.bound && cs.advertise() {
		cs.out.enqueue().SupportsMultiplexing = true
	}
	pr := cs.m.primary()
	if pr == nil || cs.stableSent >= cs.lastOrder || pr.state.Stable() < cs.lastOrder {
		return
	}
	info := cs.m.clients.known[cs.session]
	if info == nil || info.relayFrom == 0 || cs.checkIdle(cs.m.Clock()) { // else its next reply says it (R17)
		cs.sendStable(pr.state)
	}
}

// Wakes tells when there may be something to send.
func (cs *ClientStream) Ready() <-chan struct{} { return cs.out.wake }

// Next takes what is to be sent next, nil if there is nothing: of the runs no more than a chunk, or
// one, and so of the replies.
func (cs *ClientStream) Next() *pb.AttachResponse {
	cs.m.mu.Lock()
	defer cs.m.mu.Unlock()
	if !cs.bound {
		return nil
	}
	if cs.frames > cs.framesAcked {
		cs.out.message().FramesUpTo = uint64(cs.frames)
		cs.framesAcked = cs.frames
	}
	later, remaining := new(pb.Replies), 0
	if now := cs.out.next.GetReplies(); now != nil {
		now.Replies, later.Replies, remaining = splitBatch(now.Replies, sizeOfReply)
		if r := cs.releaseBatch(cs.out.next); r.Count > 0 {
			cs.announce(r)
		}
	}
	out := cs.out.take()
	if len(later.Replies) > 0 {
		cs.out.enqueue().Replies = later
	}
	if out != nil {
		now, runs, size := splitBatch(out.SourceOrderInfo, func(r *pb.Run) int { return len(r.Sealed) })
		if out.SourceOrderInfo = now; len(runs) > 0 {
			cs.out.enqueue().SourceOrderInfo = runs
			remaining += size
		}
	}
	cs.out.addSize(remaining)
	return out
}

// chunk splits what is queued: what one message carries, and the rest with its size.
func splitBatch[E any](all []E, size func(E) int) (now, later []E, left int) {
	n, sum := 0, 0
	for n < len(all) && (n == 0 || sum+size(all[n]) <= wire.ChunkSize) {
		sum += size(all[n])
		n++
	}
	for _, e := range all[n:] {
		left += size(e)
	}
	return all[:n:n], all[n:], left
}
