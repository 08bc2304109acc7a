// Package source is the source of a group's calls (FIG. 6): requests that are sent to every
// replica, what comes back from each, and what may be believed of it. A call is executed at most
// once, whatever dies, and nothing that its caller has seen is undone, or the caller is told.
//
// It speaks no gRPC. Its user makes one Source for each group that it calls, and drives it: an
// Attempt carries one request to one replica, a Link is told what a replica's stream says and hands
// out what goes there, and the group's election is watched for it. A client process does so today
// (package transport).
//
// Everything is under one lock, which is Source.mu and never held across anything that can block.
// Exported methods take it, and so does what waits (wait.go) and what timers call; every other
// method is called with it held. From the bottom up:
//
//	relay.go               fan-out or relay through the primary
//	frames.go              requests that may have to be sent again
//	cursor.go, sender.go   what goes on one stream next (FIG. 8), and how soon
//	state.go               what the lock guards
//	link.go                one stream's way out
//	ended.go               which calls have ended, for replicas that keep their replies
//	session.go             epochs, announcements, and how a session ends
//	group.go, stream.go    what the store says, and a replica on its stream
//	late.go, poison.go     calls that take long, and calls that kill
//	arrival.go             what becomes of an attempt
//	room.go, wait.go       admission, held replies and backoff
//	call.go                one call, from top to bottom
//	oneway.go              the queue of one-way calls
package client

import (
	"context"
	"crypto/rand"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A Source issues calls to one group. Its methods may run concurrently.
type Client struct {
	ctx          context.Context // ends with the source
	log          *logs.Logger
	elapsed      clock.Clock // R10's
	prefix       Prefix
	protocol     uint32 // the newest: see wire.Protocol
	Counts       Counters
	addrsChanged chan struct{} // see Stale

	mu               sync.Mutex // guards what follows, and all that it leads to
	group            group
	level            pb.Level
	keys             []string        // of metadata that handlers may read
	primary          election.Member // of the acknowledged epoch; zero while none is known
	session          *session
	links            []*Link
	changed          chan struct{}            // closed, and another one made, when an attempt that failed may do better
	closedGracefully map[election.Member]bool // who has ended its stream in order
	loss             error                    // *Error of the kind Lost that no call has been told yet
	keepalive        keepalive
	ticks            ticks
	oneWay           oneWayQueue

	callerEpoch uint64 // the epoch of the group that this process speaks for; 0: it is a client
}

// group is what the store says of the group.
type group struct {
	id          uint64            // as the store's view has it; 0 before
	guard       *storeguard.Store // whether the store may be believed
	version     *pb.StoreVersion  // as a replica has sealed it
	storeErr    error             // why the store isn't believed now; nil: it is
	downSince   time.Time         // since when, by this process's clock, no in-sync replica is registered; zero: one is
	inSync      []election.Member // as it was believed last
	hadSession  bool              // a session was open once
	replacedErr error             // *Error: the group was replaced, and every call fails with it

	// epoch is that of the last trusted view. After a sign of a rollback it becomes minEpoch, below
	// which no reply is accepted: a restored store can renew a deposed primary's lease.
	epoch, minEpoch uint64

	primary election.Member // in the latest view of the store
}

// late is how often calls in flight were looked for that take long (late.go).
type keepalive struct {
	checks  uint64
	running bool   // some are in flight
	next    uint64 // the next seqNum at the last look
	timer   *time.Timer
}

// session is the unit of at-most-once: this source on the connection.
type session struct {
	client *Client
	nonce  orderstate.Nonce
	number uint64        // the orderNum of its opening; 0 while it isn't open
	token  uint64        // proves to the primary that a request is of this session
	begun  chan struct{} // closed when the session is open, or over
	endErr error         // why it has ended
	ended  chan struct{} // closed when it has
	prev   *session      // which has ended, while it has calls in flight

	outcome *pb.ExpiredSession // the group's record of the session after it expired; nil if unknown

	order      *orderstate.Source
	knownEpoch orderstate.Epoch // whose start it has taken last, and so all that was known of those before
	frames     frames
	reads      map[*call]struct{} // read-only calls in flight
	calls      streamingCalls
	// announced is the last orderNum of the announcements received in the acknowledged epoch.
	announced orderstate.OrderNum
	// waiting are the calls that hold a reply (R1, R1b).
	waiting []*call
	// suspects are calls with which two primaries have died, in the order in which they are issued,
	// each alone.
	poison         []*call
	admissionQueue []chan struct{} // of calls that wait for room, in the order in which they came; each has room for one
	lastRequest    orderRequest    // what was asked last (R1)
	report         completionReport

	openRejected chan struct{} // closed and replaced when the primary has too few replicas to open it
}

// question is what was asked last, and when.
type orderRequest struct {
	epoch orderstate.Epoch
	held  orderstate.OrderNum
	at    time.Duration
}

// telling is what replicas are told of the calls that have ended (ended.go).
type completionReport struct {
	last  *pb.CompletedCalls // what they were told last
	timer *time.Timer        // of what is told lazily; nil before the first time
	due   bool               // it runs
}

func newSession(cl *Client) *session {
	s := &session{client: cl, begun: make(chan struct{}), ended: make(chan struct{}), order: orderstate.NewSource(),
		frames: newFrames(), reads: map[*call]struct{}{}, openRejected: make(chan struct{}),
		calls: streamingCalls{open: map[uint64]*call{}, reads: map[*call]struct{}{}}}
	_, _ = rand.Read(s.nonce[:]) // never fails, says its documentation
	return s
}

// A Request is what a caller asks for: the same in every session and every attempt.
type Request struct {
	Method   string   // a full name, as wire.ValidMethod accepts
	Message  []byte   // every frame and attempt carries the same bytes, which a digest binds to the order
	Level    pb.Level // a lower one than the group's changes nothing
	ReadOnly bool     // the method is
	FanOut   bool     // never ask the primary to relay the request
	Nested   bool     // another group's handler calls, outside that group's session

	Mux      MuxReceiver         // nil: the call needs an RPC of its own
	Metadata []*pb.MetadataEntry // of a call that shares its session's stream

	// OneWay is the queue entry of a one-way call, and nil for other calls.
	OneWay *OneWay
	// Queued, if not nil, is called when the call has been handed to a connection or has to wait.
	// It may be called more than once.
	Queued func()

	SeqNum        uint64  // of a call for a group, which numbers its calls itself; else 0
	Session       Session // … in this session: in another one it would be new
	MaybeExecuted bool    // … which another process may have made

	prefixed bool    // Message begins with what Prefix has returned
	stream   *Stream // nil: the call is unary
}

func (r *Request) notifyQueued() {
	if r.Queued != nil {
		r.Queued()
	}
}

// Session is what the next primary must know of a session.
type Session struct {
	Group, Number, Token uint64
	Nonce                orderstate.Nonce
}

// A Sharer is a request that may share its session's stream to the primary with others.
type MuxReceiver interface {
	// Answered takes the reply that has come there, and adds its code to the header. It mustn't
	// wait.
	HandleReply(r *pb.Reply, h *wire.Header) (f Failure, err error)
}

// Prefix returns what goes in front of a request, given the keys of metadata that the group's
// handlers may read; nil: nothing.
type Prefix func(ctx context.Context, keys []string) []byte

// call is one call on a session, under one seqNum; a streaming call has more, and goes by that of
// its opening. Its attempts follow each other; each goes to the primary of the epoch that is
// acknowledged then.
type call struct {
	*Request // constant, as is what follows, up to retained
	ctx      context.Context
	session  *session
	level    pb.Level // 0: the group's own is enough
	seqNum   uint64   // 0: read-only, without a frame
	// outstanding is the low-water mark as a difference. Replicas bind it to the order, so that
	// every copy of the message has the same.
	outstanding uint64
	retained    *retained

	attempt       attemptState
	maybeExecuted bool          // some attempt may have been executed
	verdict       verdict       // on the last attempt
	crashes       []crash       // of primaries, during an attempt
	reply         reply         // of the last attempt
	wake          chan struct{} // a verdict was found while the reply was held; has room for one; nil before
	delivered     bool          // the reply of a call that shares a stream was handed over
}

// verdict is what becomes of an attempt.
type verdict uint8

const (
	verdictWait         verdict = iota // hold the reply
	verdictRetry                       // issue the call again
	verdictAccept                      // hand the reply over
	verdictRejected                    // hand the error over: the call wasn't executed, and never will be
	verdictUnknown                     // hand the error over: nobody knows whether it was executed
	verdictNewSession                  // make the call on another session
	verdictRetryOrdered                // make the read-only call as one that is ordered
	verdictCanceled                    // the call's context has ended
)

// try is a call's present attempt, or the last one.
type attemptState struct {
	epoch      orderstate.Epoch
	cancel     context.CancelFunc // nil while there is none
	link       *Link              // on whose stream it is; nil: an RPC's
	fetch      bool               // its reply is there, for an RPC
	canceled   bool               // this source has cancelled it
	startCheck uint64             // late.looks when it began
}

// withdraw ends the attempt of a call that shares a stream; an RPC goes on with it.
func (s *session) withdrawMux(c *call) {
	c.maybeExecuted = c.maybeExecuted || c.attempt.link.hasSent(c)
	c.attempt.link = nil
	c.verdict = verdictRetry
	notify(c.wake)
}

// hasSent says whether a call that shares the stream is on its way.
func (l *Link) hasSent(c *call) bool { return c.seqNum < l.cursor.next }

// reply is what an attempt has brought.
type reply struct {
	header *wire.Header  // nil: none
	err    error         // nil with a response
	sent   time.Duration // when the request was sent, by the elapsed clock, or a tick
	ticked bool          // a tick
	size   int           // of the response
}

// death is a primary that broke off while an attempt was with it.
type crash struct {
	epoch   orderstate.Epoch
	primary election.Member
	at      time.Duration // by the elapsed clock
}

// A Link is what a source knows of one replica's stream, which is made anew whenever it ends. Its
// user calls Begin, then Receive with each message, and End; and beside that, once the replica has
// welcomed the stream, what sender.go has.
type Link struct {
	// What is exported is constant.
	Name, Addr string
	Ctx        context.Context // ends when the replica is gone from the group, or has another address
	client     *Client
	stop       context.CancelFunc

	// The present stream:
	session     *session
	restart     context.CancelFunc // ends it; nil without one
	up          bool               // the replica has welcomed it
	number      uint64             // of the session, as it was welcomed
	supportsMux bool               // the replica has said so
	closed      chan struct{}      // not nil: say goodbye; closed when the stream has ended
	cursor      cursor
	sender      sender
	probe       probe

	peer           peer
	streamErr      error // why the last stream ended
	rejected       bool  // by not letting this client in
	sessionUnknown bool  // by not knowing the session
	dialErr        error // why the last connection failed; nil: there is one, or none was tried
	generation     int   // which connection is wanted: see Address
	pingedAt       uint64
	received       uint64 // messages, on all streams
}

// peer is who welcomed a link's stream, as of the last Welcome.
type peer struct {
	member     election.Member
	id         orderstate.Replica // the same, as acknowledgements and required sets name it
	maxRequest uint64             // bytes of a request that it takes; 0: not known
	maxWaiting uint64             // bytes of this source's requests that it lets wait; 0: not known
	relays     bool               // requests on, as the primary (R17)
}

// Counters count events without a lock. transport.Stats documents them.
type Counters struct {
	Retries, Fenced, Expired, Failovers, Malformed, Lost atomic.Uint64
}

// New returns a Source that ends with ctx: every call fails with ErrClosed then. elapsed is the
// clock of R10: it must count the time during which the machine is suspended, and never go back.
func New(ctx context.Context, log *logs.Logger, elapsed clock.Clock, prefix Prefix) *Client {
	s := &Client{ctx: ctx, log: log, elapsed: elapsed, prefix: prefix, protocol: wire.Protocol,
		addrsChanged: make(chan struct{}, 1), changed: make(chan struct{}), closedGracefully: map[election.Member]bool{}}
	s.session = newSession(s)
	s.oneWay = oneWayQueue{admission: make(chan struct{}, 1), window: maxOneWayWindow}
	return s
}

// Current returns the primary's name, its epoch and the session's number, each zero if unknown.
func (cl *Client) Current() (primary string, epoch, session uint64) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.primary.Name, uint64(cl.session.order.Epoch()), cl.session.number
}

// Backlog returns the bytes retained for retries and the counts of queued and failed one-way calls.
func (cl *Client) Backlog() (retained, queued int, failed uint64) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.session.frames.bytes, len(cl.oneWay.calls), cl.oneWay.failed
}

// CanMultiplex reports whether the primary accepts calls on the session's stream.
func (cl *Client) CanMultiplex() bool {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	l := cl.primaryLink()
	return l != nil && l.supportsMux
}

// Primary is the name of the primary, empty while none is known.
func (cl *Client) Primary() string {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.primary.Name
}

// broadcast tells every call whose last attempt failed that the next one may do better.
func (cl *Client) broadcast() {
	close(cl.changed)
	cl.changed = make(chan struct{})
}

// toPrimary is the link to the primary of the acknowledged epoch, whom the RPCs reach, if its
// stream is there.
func (cl *Client) primaryLink() *Link {
	for _, l := range cl.links {
		if l.up && l.isPrimary() {
			return l
		}
	}
	return nil
}

func (l *Link) isPrimary() bool {
	return !l.client.primary.IsZero() && l.peer.member == l.client.primary
}

// inFlight are the calls that haven't ended.
func (s *session) inFlight(yield func(*call) bool) {
	for _, calls := range [...]map[*call]struct{}{s.reads, s.calls.reads} {
		for c := range calls {
			if !yield(c) {
				return
			}
		}
	}
	for _, c := range s.calls.open {
		if !yield(c) {
			return
		}
	}
	s.frames.inFlight(yield)
}

// unlessDone is nil if no call of the session is in flight, nor of those before it.
func (s *session) pruneDone() *session {
	if s == nil {
		return nil
	}
	s.prev = s.prev.pruneDone()
	for range s.inFlight {
		return s
	}
	return s.prev
}

// isOpen says whether calls may begin in the session. Who goes on with another process's must have
// heard a replica first: they all say which metadata its requests carry.
func (s *session) isOpen() bool {
	return s.number != 0 && (s.client.callerEpoch == 0 || s.client.level != pb.Level_LEVEL_UNSPECIFIED)
}

// reads says whether the call is read-only.
func (c *call) isReadOnly() bool { return c.seqNum == 0 }

// isStable says whether R1b applies.
func (c *call) isStable() bool {
	return max(c.level, c.session.client.level) == pb.Level_LEVEL_STABLE
}

// stop cancels the present attempt.
func (c *call) cancelAttempt() {
	if c.attempt.link != nil {
		c.session.withdrawMux(c)
	}
	if c.attempt.cancel != nil {
		c.attempt.canceled = true
		c.attempt.cancel()
	}
}
