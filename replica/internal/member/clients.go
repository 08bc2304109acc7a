package member

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// sources are the streams of sources to this replica.
type sources struct {
	m         *Member
	attached  map[*Attachment]struct{}
	bySession map[orderstate.Session]*Attachment
	partial   int                                  // bytes that are kept of frames that aren't whole yet
	absent    map[orderstate.Session]time.Duration // since when a session has no stream here

	calls    map[orderstate.Session]*pb.Streams   // as the sources have said last
	carriers uint64                               // RPCs that carried streaming calls, ever
	rpcs     rpcs                                 // that wait
	known    map[orderstate.Session]*knownSession // of sessions that are open
	coming   map[orderstate.Nonce]*coming         // streams wait until these have opened their sessions
	openings chan struct{}                        // has room for the openings that are under way
	expired  expiredSessions
}

func newSources(m *Member) sources {
	return sources{
		m: m, attached: map[*Attachment]struct{}{}, bySession: map[orderstate.Session]*Attachment{},
		absent: map[orderstate.Session]time.Duration{}, known: map[orderstate.Session]*knownSession{},
		calls:  map[orderstate.Session]*pb.Streams{},
		coming: map[orderstate.Nonce]*coming{}, openings: make(chan struct{}, maxOpenings),
	}
}

// Attachment is one source's stream at this replica.
type Attachment struct {
	m *Member

	nonce    orderstate.Nonce
	speaksIn uint64 // the epoch of a group, for which its primary speaks; 0: it is a client
	protocol uint32 // the newest that it speaks

	expired orderstate.Nonce   // of the client's previous session; zero if it named none
	session orderstate.Session // 0 until bound, if the source doesn't know it
	out     outbox[pb.AttachResponse]

	frames  orderstate.SeqNum // held up to here, of those that were sent
	newest  orderstate.SeqNum // of all whole ones that came on the stream
	heard   time.Duration     // when a frame above all that had come, or a part of one, came
	missed  time.Duration     // since when this backup has had to fetch the session's messages; 0: frames come
	passed  time.Duration     // when the primary passed on a message of the session last (R17); 0: never
	dropped bool              // one was dropped: nothing above it may be acknowledged on this stream
	partial int               // bytes of a frame that isn't whole yet

	Offer
	assembler wire.Assembler // of who receives, which takes it without mu

	unreachablePrimary uint64 // from the Hello

	gone         bool             // the stream has ended
	bound        bool             // the session is known here, and the source was welcomed
	told         orderstate.Epoch // the source knows where the epochs up to this one start
	acknowledged orderstate.Epoch // by the source, on this stream: it has sent what it had to (R12.1)
	stable       bool             // it has sent frames at Stable
	ticks        ticks
	ended        *pb.Ended     // what the source has said last of its calls; nil once that has taken effect
	endedAt      time.Duration // when something of that took effect
	framesTold   orderstate.SeqNum

	lastOrder  orderstate.OrderNum // of a reply to it
	stableTold orderstate.OrderNum
	seen       orderstate.OrderNum // lastOrder, at a lazy look
	seenAt     time.Duration       // when that was seen first

	announced orderstate.OrderNum // leading: what the source hadn't said to hold, up to here, is on this stream (R5)
}

// isQuiet says whether no reply has left for some seconds.
func (a *Attachment) isQuiet(now time.Duration) bool {
	if a.lastOrder != a.seen {
		a.seen, a.seenAt = a.lastOrder, now
	}
	return now-a.seenAt >= stableAfter
}

// Offer is what a stream has for calls that share it.
type Offer struct {
	Takes func() bool // whether it takes any by now; nil: never. Set before Attach
	told  bool        // the source knows
	token uint64      // that the session's requests carry; constant once bound
}

// Token is what the session's requests carry, once the source was welcomed.
func (o *Offer) Token() uint64 { return o.token }

// tells says whether the source is to be told now that calls are taken.
func (o *Offer) tells() bool {
	tells := !o.told && o.Takes != nil && o.Takes()
	o.told = o.told || tells
	return tells
}

// queues counts what is queued next. A source that doesn't read is cut: beyond its share, and some
// room beside that.
func (a *Attachment) queues(size, beside int) bool {
	if a.gone {
		return false
	}
	share := a.m.Memory.Share()
	if a.out.size+size > share+beside {
		a.out.cut(status.Errorf(codes.ResourceExhausted,
			"understudy: %d bytes are queued for the source, which doesn't read: its share is %d", a.out.size, share))
		return false
	}
	a.out.grows(size)
	return true
}

// coming is an opening that streams wait for.
type coming struct {
	opened  chan struct{} // closed then
	streams int
}

// knows says whether a nonce's session is open here.
func (ss *sources) knows(n orderstate.Nonce) bool {
	_, known := ss.m.role.history().Opened(n)
	return known
}

// comes waits until a session may have been opened by a nonce here: until it was, or something rare
// has changed. Nothing else wakes it, however much is ordered, since anyone may wait here for what
// never comes.
func (ss *sources) comes(ctx context.Context, n orderstate.Nonce) error {
	c := ss.coming[n]
	if c == nil {
		c = &coming{opened: make(chan struct{})}
		ss.coming[n] = c
	}
	c.streams++
	changed := ss.m.bells.changed
	ss.m.mu.Unlock()
	again := time.NewTimer(lookAgain) // its session may never be opened here
	select {
	case <-c.opened:
	case <-changed:
	case <-again.C:
	case <-ctx.Done():
	case <-ss.m.ctx.Done():
	}
	again.Stop()
	ss.m.mu.Lock()
	if c.streams--; c.streams == 0 && ss.coming[n] == c {
		delete(ss.coming, n)
	}
	return cmp.Or(context.Cause(ss.m.ctx), context.Cause(ctx))
}

// opened wakes the streams whose session was opened.
func (ss *sources) opened(n orderstate.Nonce) {
	if c := ss.coming[n]; c != nil {
		close(c.opened)
		delete(ss.coming, n)
	}
}

// rpcs counts RPCs that wait.
type rpcs struct{ n, bytes int }

// knownSession is what is kept here of a session that is open, besides its order and its replies.
type knownSession struct {
	token uint64 // what its requests carry
	rpcs  rpcs   // of those that wait here
	// the RPCs that carry its streaming calls here, or will, in the order in which they have come
	carriers []*carrier
	speaksIn uint64 // the highest of its streams' so far
	// From here on its requests are to be passed on (R17); 0: none was yet.
	passedFrom orderstate.SeqNum
}

// carrier is an RPC that carries a streaming call.
type carrier struct{ ends context.CancelFunc }

func (r *rpcs) add(n, bytes int) {
	r.n += n
	r.bytes += bytes
}

// acknowledge tells the source what a backup holds (R1b).
func (a *Attachment) acknowledge(b *orderstate.Backup) {
	if e, k, ok := b.Acknowledgement(); ok {
		a.out.say().Acknowledgement = &pb.Acknowledgement{Epoch: uint64(e), OrderNum: uint64(k)}
	}
}

// tellStable tells the source what is stable.
func (a *Attachment) tellStable(p *orderstate.Primary) {
	out := a.out.say()
	out.Stable, out.StableEpoch = uint64(p.Stable()), uint64(p.Epoch())
	a.stableTold = p.Stable()
}

// has takes a source's word for which streaming calls it has; nil: it has said nothing. What the
// others have said is forgotten.
func (ss *sources) has(s orderstate.Session, t *pb.Streams) error {
	if len(t.GetOpen()) > wire.MaxStreams {
		return fmt.Errorf("%d streaming calls are open, at most %d may be", len(t.GetOpen()), wire.MaxStreams)
	}
	if t == nil || t.GetUpTo() < ss.calls[s].GetUpTo() { // or it was passed on, and is older
		return nil
	}
	if _, isOpen := ss.m.role.history().Nonce(s); !isOpen { // nothing would end what were kept of it
		return nil
	}
	slices.Sort(t.Open)
	t.Session = uint64(s)
	ss.calls[s] = t
	ss.deserted(s)
	return nil
}

// deserted returns the streaming calls whose source doesn't have them any more, and forgets those
// of them that have ended. A call may come here after its source has said that.
func (ss *sources) deserted(s orderstate.Session) []orderstate.SeqNum {
	t := ss.calls[s]
	if t == nil {
		return nil
	}
	return ss.m.Machine.Keep(s, orderstate.SeqNum(t.GetUpTo()), t.GetOpen())
}
