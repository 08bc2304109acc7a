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
type following struct {
	m        *Member
	backup   *orderstate.Backup
	start    *pb.EpochStart // of the acknowledged epoch, once known
	inSync   bool
	lacking  chan struct{} // capacity 1: messages are ordered and not held
	suspects map[orderstate.Session]*suspect
	compared comparison
	resync   *Resync // the attempt in progress, or nil
	heir     bool    // of who was in-sync, and may lack what others hold (D6)

	primaryClients int  // sessions connected to the primary, as it last reported
	replaysEarly   bool // it has no primary, and verifies its log before it campaigns

	staleness Staleness // of the journal from which it is recovering
}

func (*following) public() Role                   { return Following }
func (f *following) epoch() orderstate.Epoch      { return f.backup.Epoch() }
func (f *following) history() *orderstate.History { return f.backup.History() }
func (f *following) stable() orderstate.OrderNum  { return f.backup.Stable() }
func (f *following) wasInSync() bool              { return f.inSync }
func (*following) others() others                 { return nil }
func (f *following) logs() *following             { return f }

func newFollowing(m *Member, b *orderstate.Backup, start *pb.EpochStart) *following {
	return &following{
		m: m, backup: b, start: start, lacking: make(chan struct{}, 1),
		suspects: map[orderstate.Session]*suspect{}, compared: comparison{common: m.common, since: b.Last()},
	}
}

// isHeard says whether a source has acknowledged the epoch on its stream, before which it has sent
// all that it holds (R12.1), and is trusted to send the rest.
func (f *following) isHeard(a *Attachment) bool {
	if a == nil || a.acknowledged < f.backup.Epoch() {
		return false
	}
	s := f.suspects[a.session]
	return s == nil || s.until == 0
}

// tellAll begins anew with the primary, on a new stream: there no session is attached but those
// that are told from now on.
func (f *following) tellAll() {
	f.tellHeard()
	for _, s := range f.backup.Attached() {
		if !f.isHeard(f.m.sources.bySession[s]) {
			f.cantHear(s)
		}
	}
}

// tellHeard tells all that are heard: on a new stream, and when the epoch has started.
func (f *following) tellHeard() {
	for _, a := range f.m.sources.bySession {
		f.canHear(a)
	}
}

// canHear: a source has sent something, or this backup's epoch has started.
func (f *following) canHear(a *Attachment) {
	if f.isHeard(a) && f.backup.Attach(a.session) {
		f.m.upstream.attached(a.session)
	}
}

// cantHear: the session's stream has ended.
func (f *following) cantHear(s orderstate.Session) {
	if number, ok := f.backup.Detach(s); ok {
		f.m.upstream.detached(s, number)
	}
}

// confirmed takes the primary's confirmations.
func (f *following) confirmed(detached []*pb.Detached) {
	for _, d := range detached {
		f.backup.Confirmed(orderstate.Session(d.GetSession()), d.GetNumber(), orderstate.OrderNum(d.GetUpTo()))
	}
}

// errUnheard ends a stream that carries nothing, while the session's messages are ordered: nothing
// tells this backup that a network drops what the source sends.
var errUnheard = status.Error(codes.Unavailable,
	"understudy: nothing comes on the stream, and the session's messages are ordered")

// suspect is a session whose messages had to be fetched, though its source has a stream here. Each
// fetch holds up what is ordered after the message, whoever it is of, and a crash of the primary
// meanwhile would lose that. So who makes this backup fetch again and again is as good as detached
// for a while: the primary sends its messages with the order, and only its own replies wait.
type suspect struct {
	// grows with each time that something was fetched, and goes back with each message that is
	// ordered
	score   int
	until   time.Duration // as good as detached until then; 0: no
	penalty time.Duration // for how long, the last time
}

const (
	suspectStep  = 16
	suspectLimit = 5 * suspectStep / 2 // the third time, unless much was ordered between
	suspectFirst = time.Second
	suspectMost  = time.Minute
)

// missed notes that messages have to be fetched whose sources have streams here; before has those
// of the look before.
func (f *following) missed(ids []orderstate.MessageID, before map[orderstate.MessageID]bool) {
	now := f.m.Clock()
	counted := map[orderstate.Session]bool{}
	for _, id := range ids {
		a := f.m.sources.bySession[id.Session]
		if a == nil || a.isPassedOn(now) {
			continue
		}
		if a.missed == 0 {
			a.missed = now
		}
		if before[id] || counted[id.Session] || !f.isHeard(a) {
			continue
		}
		counted[id.Session] = true
		s := f.suspects[id.Session]
		if s == nil {
			s = new(suspect)
			f.suspects[id.Session] = s
		}
		if s.score += suspectStep; s.score >= suspectLimit {
			s.penalty = min(max(suspectFirst, 2*s.penalty), suspectMost)
			s.score, s.until = 0, now+s.penalty
			f.cantHear(id.Session)
		}
	}
}

// forgive tries again with those whose time is over.
func (f *following) forgive() {
	now := f.m.Clock()
	for n, s := range f.suspects {
		if s.until != 0 && now >= s.until {
			s.until = 0
			f.canHear(f.m.sources.bySession[n])
		}
	}
}

// cutUnheard ends the streams on which nothing has come for too long.
func (f *following) cutUnheard() {
	now := f.m.Clock()
	for _, a := range f.m.sources.bySession {
		if a.missed != 0 && now-a.missed > Silence {
			a.out.cut(errUnheard)
		}
	}
}

// grows acknowledges what the order has grown by, once it may, and fetches what it lacks.
func (f *following) grows(what orderstate.Moved) {
	if what.Lacks {
		signal(f.lacking)
	}
	newest := f.backup.History().Newest(what.Grown)
	for _, o := range newest {
		if o.Kind == orderstate.Open {
			m, _ := f.backup.History().Has(o.Message())
			f.m.sources.opened(m.Nonce)
			continue
		}
		if len(f.suspects) > 0 {
			if s := f.suspects[o.Session]; s != nil && s.score > 0 {
				s.score--
			}
		}
	}
	if f.m.keeper.journal == nil {
		f.holds(f.backup.Last()-orderstate.OrderNum(what.Grown), f.backup.Last())
	} else if f.m.upstream.owes() || slices.ContainsFunc(newest, f.isAwaited) {
		f.m.keeper.wants(f.history())
	}
}

// isAwaited says whether somebody waits for this backup's word that it holds an entry.
func (f *following) isAwaited(o orderstate.Ordered) bool {
	a := f.m.sources.bySession[o.Session]
	return o.Kind == orderstate.Open || a != nil && f.backup.Started() && (a.stable || f.m.level() == understudy.Stable)
}

// holds acknowledges the entries above before, up to last, which this backup holds, durably if it
// must.
func (f *following) holds(before, last orderstate.OrderNum) {
	if last <= before {
		return
	}
	f.m.upstream.grows(f.backup)
	for _, o := range f.backup.History().Above(before) {
		if o.OrderNum > last {
			return
		}
		switch {
		case !f.isAwaited(o):
		case o.Kind == orderstate.Open:
			f.m.upstream.isDue()
		default:
			f.m.sources.bySession[o.Session].acknowledge(f.backup)
		}
	}
}

// says is what a backup says now.
func (f *following) says(u *Upstream) *pb.FollowRequest {
	req := &pb.FollowRequest{
		Restored: true, Executed: uint64(f.m.reached(f.m.standby)),
		Full: f.isFull(), WantsMark: f.m.giving > 0, WantsDigests: f.compared.wants(),
		Quarantined: f.m.Quarantined(), Resyncing: f.m.Quarantine.Pending(),
	}
	u.tell(req)
	if e, k, ok := f.backup.Acknowledgement(); ok {
		req.Acknowledgement = &pb.Acknowledgement{Epoch: uint64(e), OrderNum: uint64(k)}
		u.acked = k
	}
	return req
}

// isFull says whether the log is three quarters full.
func (f *following) isFull() bool { return f.m.Memory.Log.Bytes() >= f.m.Memory.ForLog()/4*3 }

// followed takes one message of the primary. It takes mu.
func (f *following) followed(u *Upstream, resp *pb.FollowResponse) error {
	announced, err := wire.RunsFromProto(resp.GetSourceOrderInfo())
	if err != nil {
		return err
	}
	runs := f.m.open(announced)
	f.m.mu.Lock()
	defer f.m.mu.Unlock()
	u.isHeard(f.m.Clock())
	f.m.suspicion = nil
	if resp.TurnTimeUs != nil { // the last part of a message
		f.primaryClients = int(min(resp.GetClients(), maxSessions))
	}
	var what moved
	defer func() { f.m.after(what) }() // what has moved has, whatever is wrong with the rest
	if s := resp.GetEpochStart(); s != nil && orderstate.Epoch(s.GetEpoch()) == f.backup.Epoch() {
		started, err := f.backup.Start(orderstate.Epoch(s.GetEpoch()), orderstate.OrderNum(s.GetFirstOrderNum()),
			wire.StartsFromProto(s.GetEarlier()))
		if errors.As(err, new(*orderstate.DivergedError)) {
			f.m.end(err) // before the start can reach the journal
		}
		if err != nil {
			return err
		}
		what.Moved = started
		f.start, f.replaysEarly = s, false
		f.m.dropSuperseded(f.history())
		f.m.atLeast(understudy.Level(s.GetLevel()) - 1) // the store's word may come late
		f.m.speaks(s.GetProtocol())
		f.tellHeard()
		u.isDue()
		what.begun, what.rare = true, true
	}
	for _, m := range resp.GetMessages() {
		logged, err := f.logMessage(&u.incoming, m)
		if err != nil {
			return err
		}
		what.Moved = what.With(logged)
		if a := f.m.sources.bySession[orderstate.Session(m.GetSession())]; a != nil && f.isHeard(a) {
			a.missed, a.passed = 0, f.m.Clock()
		}
	}
	received, err := f.receive(runs)
	if err != nil {
		return err
	}
	what.Moved = what.With(received)
	what.Moved = what.With(f.backup.LearnStable(f.backup.Epoch(), orderstate.OrderNum(resp.GetStable())))
	f.m.storeChecksums(resp.GetChecksums(), f.backup.Last()+maxLog)
	if f.m.standby.hears(u, resp) {
		what.begun = true
	}
	f.confirmed(resp.GetDetached())
	for _, t := range resp.GetStreams() {
		if err := f.m.sources.has(orderstate.Session(t.GetSession()), t); err != nil {
			return err
		}
	}
	if u.waitsFor(orderstate.OrderNum(resp.GetAcknowledge())) {
		f.m.keeper.wants(f.history())
	}
	if resp.GetInSync() && !f.inSync {
		f.inSync = true
		f.m.Log.Info("joined", "epoch", f.backup.Epoch(), "at", f.backup.Last())
		what.rare = true
	}
	what.kept = true
	f.catchesUp()
	return f.receiveDigests(u, resp)
}

// catchesUp: an heir holds all from before its epoch, and so is a backup like any other.
func (f *following) catchesUp() {
	if f.heir && f.backup.Started() && f.backup.Last()+1 >= orderstate.OrderNum(f.start.GetFirstOrderNum()) {
		f.heir = false
	}
}

// receive is FIG. 10 for announcements that were checked.
func (f *following) receive(runs []orderstate.Run) (what orderstate.Moved, err error) {
	for _, r := range runs {
		received, err := f.backup.Receive(r)
		if err != nil {
			if !errors.As(err, new(*orderstate.UnstableError)) {
				f.m.end(err)
			}
			return what, err
		}
		what = what.With(received)
	}
	return what, nil
}

// logMessage logs a message that a peer has sent, once the last part of it has come.
func (f *following) logMessage(stream *parts, p *pb.LoggedMessage) (what orderstate.Moved, err error) {
	p, err = stream.add(p)
	if p == nil {
		return what, err
	}
	m, err := f.m.messageOf(p)
	if err == nil {
		_, what = f.backup.Message(m)
	}
	return what, err
}

// late says whether a message that is lacked since then must be fetched: its source's stream has
// brought nothing for as long, or later messages, or is too slow. Large messages are long on their
// way, and to fetch them would make that longer.
func (f *following) late(id orderstate.MessageID, since, now time.Duration) bool {
	if now-since < FetchAfter {
		return false
	}
	a := f.m.sources.bySession[id.Session]
	return a == nil || a.dropped || a.frames >= id.SeqNum || now-since >= fetchAnyway ||
		now-a.heard >= FetchAfter && !a.isPassedOn(now)
}
