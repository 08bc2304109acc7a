package member

import (
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// brought is what a message of the source has brought, checked.
type brought struct {
	messages []orderstate.Message // of the frames that are whole now
	stable   bool                 // a frame is at Stable
	runs     []orderstate.Run     // reflected
}

// check reads what must be right of a message of the source, whatever this member is.
func (e *common) check(req *pb.AttachRequest, assembler *wire.Assembler) (b brought, err error) {
	if req.GetHello() != nil {
		return b, errors.New("a second hello")
	}
	frames := req.GetFrames()
	if req.GetIssuedIn() != 0 {
		if err = e.checkCalls(frames, req.GetMetadata()); err != nil {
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
		if f.GetGroup() != e.group {
			return b, fmt.Errorf("a frame for group %x, this is a replica of group %x", f.GetGroup(), e.group)
		}
		id, answeredUpTo := wire.FrameMessage(f)
		b.stable = b.stable || f.GetLevel() == pb.Level_LEVEL_STABLE
		b.messages = append(b.messages, e.Message(id, answeredUpTo, f.GetMethod(), f.GetMessage()))
	}
	announced, err := wire.RunsFromProto(req.GetDestOrderInfo())
	if err != nil {
		return b, err
	}
	if n := len(req.GetEnded().GetAbove()); n > maxOutstanding/8 {
		return b, fmt.Errorf("%d bytes say which calls have ended, at most %d may", n, maxOutstanding/8)
	}
	b.runs = e.open(announced)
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
func (a *Attachment) Take(req *pb.AttachRequest) error {
	m, assembler := a.m, &a.assembler
	b, err := m.check(req, assembler)
	if err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if a.gone {
		return errors.New("the stream has ended") // what gRPC had received before must leave nothing behind
	}
	if !a.bound {
		return errors.New("a source must wait for its welcome")
	}
	if req.GetIssuedIn() != 0 {
		if err := a.issued(a.session, req.GetFrames()); err != nil {
			return err
		}
	}
	a.stable = a.stable || b.stable
	if a.brings(b.messages, assembler) { // nothing else says that a message is on its way
		a.heard, a.missed = m.Clock(), 0
	}
	a.keeps(assembler)
	for _, msg := range b.messages {
		if msg.Session != a.session {
			return fmt.Errorf("a frame of session %d on the stream of session %d", msg.Session, a.session)
		}
		a.dropped = !a.logFrame(msg) || a.dropped
		if !a.dropped {
			a.frames = max(a.frames, msg.SeqNum)
		}
	}
	if a.frames-a.framesTold >= lazyFrames {
		signal(a.out.wake)
	}
	if err := m.sources.reflected(a, b.runs); err != nil {
		return err
	}
	a.says(req)
	if l := m.leading(); l != nil && req.GetStreams() != nil {
		l.Roster.passCalls(a.session)
	}
	return m.sources.has(a.session, req.GetStreams())
}

// says takes what the source says of itself: what it waits for, which of its calls have ended, and
// which epochs it knows.
func (a *Attachment) says(req *pb.AttachRequest) {
	if w := req.GetWaitingFor(); w != nil {
		a.waits(w)
	}
	if e := req.GetEnded(); e != nil {
		if a.ended = e; a.m.Clock()-a.endedAt >= endedEvery {
			a.declares()
		}
	}
	a.told = max(a.told, orderstate.Epoch(req.GetToldEpoch()))
	if req.GetHail() {
		a.out.say().Hailed = true
		l := a.m.leading()
		a.out.say().LeaseExpired = l != nil && l.authority <= a.m.Clock()
	}
	a.m.suspicion.addWitness(a.session, req.GetWitness())
	if a.ticks.take(req.GetTick(), a.m.Clock()) {
		a.m.after(moved{rare: true}) // what its streaming calls say may leave
	}
	e := orderstate.Epoch(req.GetAcknowledgedEpoch())
	if e <= a.acknowledged {
		return
	}
	a.acknowledged = e
	switch role := a.m.role.(type) {
	case *TakingOver:
		if e == role.epoch() {
			role.answered(a.session)
		}
	case *following:
		role.canHear(a)
		a.m.suspicion.sendProbe(a) // a client that has just connected may be the missing witness
	}
}

// brings says whether the stream gets on: a source sends frames in the order of their seqNums. What
// comes again may come for ever.
func (a *Attachment) brings(messages []orderstate.Message, frames *wire.Assembler) bool {
	news := len(messages) == 0 && frames.Begun() > a.newest
	for _, m := range messages {
		if m.SeqNum > a.newest {
			a.newest, news = m.SeqNum, true
		}
	}
	return news
}

// reflected takes announcements that a source reflects: FIG. 9 at the primary, FIG. 10 at a backup,
// R12 in a takeover.
func (ss *sources) reflected(a *Attachment, runs []orderstate.Run) error {
	if len(runs) == 0 {
		return nil
	}
	switch role := ss.m.role.(type) {
	case *Leading:
		for _, r := range runs {
			role.primary.Receive(a.session, 0, []orderstate.Envelope{r.Envelope})
		}
	case *TakingOver:
		for _, r := range runs {
			if r.Epoch >= role.epoch() {
				continue
			}
			if err := role.state.SessionKnows([]orderstate.Run{r}); err != nil {
				return err
			}
		}
	case *following:
		received, err := role.receive(runs)
		if err != nil {
			return err
		}
		ss.m.after(moved{Moved: received})
	}
	return nil
}

// newEpoch tells the source who was elected (R12.1).
func (a *Attachment) newEpoch() {
	if !a.bound {
		return // its welcome says it
	}
	m := a.m
	a.out.say().NewEpoch = newEpochToProto(m.role.epoch(), m.Self, m.fence)
}

// lead tells the source where the epoch of this primary starts, and its required set (R12.4).
func (a *Attachment) lead(start *pb.EpochStart, set *pb.RequiredSet) {
	if !a.bound {
		return // its welcome says all that
	}
	out := a.out.say()
	out.EpochStart, out.RequiredSet = a.starts(start), set
}

// sourceRun bounds the entries of a run on a source's stream, so that no message on it is larger
// than least.
var sourceRun = wire.FewestEntries(wire.ChunkSize)

// announce sends the source a run of this primary's, but for what its stream has carried already
// (R5). The source holds what is below the run, or it is stable, or announced.
func (a *Attachment) announce(r orderstate.Run) {
	if a.announced >= r.First {
		_, r = split(r, int(min(a.announced, r.Last())-r.First+1))
	}
	for r.Count > 0 {
		var run orderstate.Run
		run, r = split(r, min(r.Count, sourceRun))
		a.announced = run.Last()
		a.addRun(a.m.seal.Close(run))
	}
}

// addRun queues one announcement.
func (a *Attachment) addRun(run orderstate.Announcement) {
	if a.queues(len(run.Sealed), 0) {
		out := a.out.say()
		out.SourceOrderInfo = append(out.SourceOrderInfo, wire.RunToProto(run, false))
	}
}

// waits answers a source that waits under R1: a null message with what it lacks (R4). One that
// waits for room hears what is stable, and again when that has moved.
func (a *Attachment) waits(w *pb.WaitingFor) {
	l := a.m.ordering()
	if l == nil || orderstate.Epoch(w.GetEpoch()) != l.primary.Epoch() {
		return
	}
	p := l.primary
	if w.GetStable() {
		if a.tellStable(p); p.Stable() < p.Last() {
			l.asking[a] = struct{}{} // the backups, whose logs are as full, acknowledge unasked
		}
		return
	}
	r := p.Multicast(a.session, orderstate.OrderNum(w.GetHeldUpTo()), p.Last(), nil)
	if r.Count > wire.MaxRun {
		r, _ = split(r, wire.MaxRun)
	}
	a.unqueue()               // what isn't sent is in what it lacks, or it holds it
	a.announced = r.First - 1 // what it lacks it is told again
	a.announce(r)
	a.out.say().RequiredSet = l.required()
	a.tellStable(p)
}

// declares drops the replies that the source has said not to need.
func (a *Attachment) declares() {
	if a.ended != nil {
		a.m.Machine.Declared(a.session, orderstate.SeqNum(a.ended.GetUpTo()), a.ended.GetAbove())
		a.ended, a.endedAt = nil, a.m.Clock()
	}
}

// fewStarts are told to whoever asks: it takes more to find out who needs them.
const fewStarts = 16

// starts is where an epoch starts, without those before it that decide nothing for the source: it
// knows of them, or they start before its session was opened. Sources take no more than 1,024.
func (a *Attachment) starts(s *pb.EpochStart) *pb.EpochStart {
	if len(s.GetEarlier()) <= fewStarts {
		return s
	}
	mine := &pb.EpochStart{Epoch: s.Epoch, FirstOrderNum: s.FirstOrderNum, Stable: s.Stable, Level: s.Level,
		Protocol: s.Protocol}
	for _, e := range s.Earlier {
		if orderstate.Epoch(e.GetEpoch()) > a.told && e.GetFirstOrderNum() > uint64(a.session) {
			mine.Earlier = append(mine.Earlier, e)
		}
	}
	return mine
}

// unqueue takes all announcements back that aren't sent.
func (a *Attachment) unqueue() {
	if out := a.out.next; out != nil {
		for _, r := range out.SourceOrderInfo {
			a.out.grows(-len(r.Sealed))
		}
		out.SourceOrderInfo = nil
	}
}

// TellLazily tells one of so many parts of the sources what is told lazily: to tell many at once
// holds up calls.
func (m *Member) TellLazily(part, parts orderstate.Session) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for s, a := range m.sources.bySession {
		if s%parts == part {
			a.tellLazily()
		}
	}
	for s := range m.sources.calls {
		if s%parts == part {
			m.sources.deserted(s) // what has ended here since the source has said that it doesn't have it
		}
	}
}

// tellLazily acknowledges what frames the source has sent since it was last told; and tells it, if
// it makes no calls, what has become stable of its own, so that it can forget that.
func (a *Attachment) tellLazily() {
	a.declares()
	if a.frames > a.framesTold {
		signal(a.out.wake)
	}
	if a.bound && a.tells() {
		a.out.say().TakesCalls = true
	}
	l := a.m.leading()
	if l == nil || a.stableTold >= a.lastOrder || l.primary.Stable() < a.lastOrder {
		return
	}
	of := a.m.sources.known[a.session]
	if of == nil || of.passedFrom == 0 || a.isQuiet(a.m.Clock()) { // else its next reply says it (R17)
		a.tellStable(l.primary)
	}
}

// Wakes tells when there may be something to send.
func (a *Attachment) Wakes() <-chan struct{} { return a.out.wake }

// Next takes what is to be sent next, nil if there is nothing: of the runs no more than a chunk, or
// one, and so of the replies.
func (a *Attachment) Next() *pb.AttachResponse {
	a.m.mu.Lock()
	defer a.m.mu.Unlock()
	if !a.bound {
		return nil
	}
	if a.frames > a.framesTold {
		a.out.message().FramesUpTo = uint64(a.frames)
		a.framesTold = a.frames
	}
	later, stays := new(pb.Replies), 0
	if now := a.out.next.GetReplies(); now != nil {
		now.Replies, later.Replies, stays = chunk(now.Replies, sizeOfReply)
		if r := a.depends(a.out.next); r.Count > 0 {
			a.announce(r)
		}
	}
	out := a.out.take()
	if len(later.Replies) > 0 {
		a.out.say().Replies = later
	}
	if out != nil {
		now, runs, size := chunk(out.SourceOrderInfo, func(r *pb.Run) int { return len(r.Sealed) })
		if out.SourceOrderInfo = now; len(runs) > 0 {
			a.out.say().SourceOrderInfo = runs
			stays += size
		}
	}
	a.out.grows(stays)
	return out
}

// chunk splits what is queued: what one message carries, and the rest with its size.
func chunk[E any](all []E, size func(E) int) (now, later []E, left int) {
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
