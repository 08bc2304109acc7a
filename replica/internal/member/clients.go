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
type clients struct {
	m         *Member
	attached  map[*ClientStream]struct{}
	bySession map[orderstate.Session]*ClientStream
	partial   int                                  // bytes that are kept of frames that aren't whole yet
	absent    map[orderstate.Session]time.Duration // since when a session has no stream here

	openStreams    map[orderstate.Session]*pb.OpenStreams // as the sources have said last
	streamRPCCount uint64                                 // RPCs that carried streaming calls, ever
	rpcs           rpcUsage                               // that wait
	known          map[orderstate.Session]*sessionInfo    // of sessions that are open
	waiters        map[orderstate.Nonce]*sessionWaiters   // streams wait until these have opened their sessions
	openings       chan struct{}                          // has room for the openings that are under way
	expired        expiredSessions
}

func newClients(m *Member) clients {
	return clients{
		m: m, attached: map[*ClientStream]struct{}{}, bySession: map[orderstate.Session]*ClientStream{},
		absent: map[orderstate.Session]time.Duration{}, known: map[orderstate.Session]*sessionInfo{},
		openStreams: map[orderstate.Session]*pb.OpenStreams{},
		waiters:     map[orderstate.Nonce]*sessionWaiters{}, openings: make(chan struct{}, maxOpenings),
	}
}

// Attachment is one source's stream at this replica.
type ClientStream struct {
	m *Member

	nonce       orderstate.Nonce
	callerEpoch uint64 // the epoch of a group, for which its primary speaks; 0: it is a client
	protocol    uint32 // the newest that it speaks

	expired orderstate.Nonce   // of the client's previous session; zero if it named none
	session orderstate.Session // 0 until bound, if the source doesn't know it
	out     outbox[pb.AttachResponse]

	frames        orderstate.SeqNum // held up to here, of those that were sent
	newest        orderstate.SeqNum // of all whole ones that came on the stream
	lastFrameAt   time.Duration     // when a frame above all that had come, or a part of one, came
	fetchingSince time.Duration     // since when this backup has had to fetch the session's messages; 0: frames come
	lastRelayAt   time.Duration     // when the primary passed on a message of the session last (R17); 0: never
	dropped       bool              // one was dropped: nothing above it may be acknowledged on this stream
	partial       int               // bytes of a frame that isn't whole yet

	MuxOffer
	assembler wire.Assembler // of who receives, which takes it without mu

	unreachablePrimary uint64 // from the Hello

	closed       bool             // the stream has ended
	bound        bool             // the session is known here, and the source was welcomed
	knownEpoch   orderstate.Epoch // the source knows where the epochs up to this one start
	acknowledged orderstate.Epoch // by the source, on this stream: it has sent what it had to (R12.1)
	stable       bool             // it has sent frames at Stable
	ticks        ticks
	completed    *pb.CompletedCalls // what the source has said last of its calls; nil once that has taken effect
	completedAt  time.Duration      // when something of that took effect
	framesAcked  orderstate.SeqNum

	lastOrder  orderstate.OrderNum // of a reply to it
	stableSent orderstate.OrderNum
	seen       orderstate.OrderNum // lastOrder, at a lazy look
	seenAt     time.Duration       // when that was seen first

	announced orderstate.OrderNum // leading: what the source hadn't said to hold, up to here, is on this stream (R5)
}

// isQuiet says whether no reply has left for some seconds.
func (cs *ClientStream) checkIdle(now time.Duration) bool {
	if cs.lastOrder != cs.seen {
		cs.seen, cs.seenAt = cs.lastOrder, now
	}
	return now-cs.seenAt >= idleStableDelay
}

// Offer is what a stream has for calls that share it.
type MuxOffer struct {
	CanMultiplex func() bool // whether it takes any by now; nil: never. Set before Attach
	advertised   bool        // the source knows
	token        uint64      // that the session's requests carry; constant once bound
}

// Token is what the session's requests carry, once the source was welcomed.
func (o *MuxOffer) Token() uint64 { return o.token }

// tells says whether the source is to be told now that calls are taken.
func (o *MuxOffer) advertise() bool {
	first := !o.advertised && o.CanMultiplex != nil && o.CanMultiplex()
	o.advertised = o.advertised || first
	return first
}

// queues counts what is queued next. A source that doesn't read is cut: beyond its share, and some
// room beside that.
func (cs *ClientStream) reserve(size, beside int) bool {
	if cs.closed {
		return false
	}
	share := cs.m.Memory.ReplyQuota()
	if cs.out.size+size > share+beside {
		cs.out.cancel(status.Errorf(codes.ResourceExhausted,
			"understudy: %d bytes are queued for the source, which doesn't read: its share is %d", cs.out.size, share))
		return false
	}
	cs.out.addSize(size)
	return true
}

// coming is an opening that streams wait for.
type sessionWaiters struct {
	opened  chan struct{} // closed then
	streams int
}

// knows says whether a nonce's session is open here.
func (cl *clients) hasSession(n orderstate.Nonce) bool {
	_, known := cl.m.role.history().Opened(n)
	return known
}

// comes waits until a session may have been opened by a nonce here: until it was, or something rare
// has changed. Nothing else wakes it, however much is ordered, since anyone may wait here for what
// never comes.
func (cl *clients) awaitSession(ctx context.Context, n orderstate.Nonce) error {
	c := cl.waiters[n]
	if c == nil {
		c = &sessionWaiters{opened: make(chan struct{})}
		cl.waiters[n] = c
	}
	c.streams++
	changed := cl.m.signals.changed
	cl.m.mu.Unlock()
	again := time.NewTimer(sessionPollInterval) // its session may never be opened here
	select {
	case <-c.opened:
	case <-changed:
	case <-again.C:
	case <-ctx.Done():
	case <-cl.m.ctx.Done():
	}
	again.Stop()
	cl.m.mu.Lock()
	if c.streams--; c.streams == 0 && cl.waiters[n] == c {
		delete(cl.waiters, n)
	}
	return cmp.Or(context.Cause(cl.m.ctx), context.Cause(ctx))
}

// opened wakes the streams whose session was opened.
func (cl *clients) notifyOpened(n orderstate.Nonce) {
	if c := cl.waiters[n]; c != nil {
		close(c.opened)
		delete(cl.waiters, n)
	}
}

// rpcs counts RPCs that wait.
type rpcUsage struct{ n, bytes int }

// knownSession is what is kept here of a session that is open, besides its order and its replies.
type sessionInfo struct {
	token uint64   // what its requests carry
	rpcs  rpcUsage // of those that wait here
	// the RPCs that carry its streaming calls here, or will, in the order in which they have come
	streamRPCs  []*streamRPC
	callerEpoch uint64 // the highest of its streams' so far
	// From here on its requests are to be passed on (R17); 0: none was yet.
	relayFrom orderstate.SeqNum
}

// carrier is an RPC that carries a streaming call.
type streamRPC struct{ cancel context.CancelFunc }

func (r *rpcUsage) add(n, bytes int) {
	r.n += n
	r.bytes += bytes
}

// acknowledge tells the source what a backup holds (R1b).
func (cs *ClientStream) acknowledge(b *orderstate.Backup) {
	if e, k, ok := b.Acknowledgement(); ok {
		cs.out.enqueue().Acknowledgement = &pb.Acknowledgement{Epoch: uint64(e), OrderNum: uint64(k)}
	}
}

// tellStable tells the source what is stable.
func (cs *ClientStream) sendStable(p *orderstate.Primary) {
	out := cs.out.enqueue()
	out.Stable, out.StableEpoch = uint64(p.Stable()), uint64(p.Epoch())
	cs.stableSent = p.Stable()
}

// has takes a source's word for which streaming calls it has; nil: it has said nothing. What the
// others have said is forgotten.
func (cl *clients) setOpenStreams(s orderstate.Session, t *pb.OpenStreams) error {
	if len(t.GetOpen()) > wire.MaxStreams {
		return fmt.Errorf("%d streaming calls are open, at most %d may be", len(t.GetOpen()), wire.MaxStreams)
	}
	if t == nil || t.GetUpTo() < cl.openStreams[s].GetUpTo() { // or it was passed on, and is older
		return nil
	}
	if _, isOpen := cl.m.role.history().Nonce(s); !isOpen { // nothing would end what were kept of it
		return nil
	}
	slices.Sort(t.Open)
	t.Session = uint64(s)
	cl.openStreams[s] = t
	cl.pruneAbandoned(s)
	return nil
}

// deserted returns the streaming calls whose source doesn't have them any more, and forgets those
// of them that have ended. A call may come here after its source has said that.
func (cl *clients) pruneAbandoned(s orderstate.Session) []orderstate.SeqNum {
	t := cl.openStreams[s]
	if t == nil {
		return nil
	}
	return cl.m.Executor.PruneStreams(s, orderstate.SeqNum(t.GetUpTo()), t.GetOpen())
}
