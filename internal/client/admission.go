package client

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// waiter is a call's entry in the admission queue of a full session. The zero value is not queued.
type waiter struct {
	session *session
	wake    chan struct{} // capacity 1; signals that the call should check for capacity again
}

// admissionWait lists the events that can unblock a call that was not admitted.
type admissionWait struct {
	rejected <-chan struct{} // the primary has too few replicas to open the session

	ready, changed <-chan struct{}
	after          time.Duration // polling delay; 0 for none
	full           bool          // the session is open but has no capacity
}

// admit runs before a call with a request of size bytes is first sent. It returns an error if the
// call must fail, or the events to wait for if no session is open yet. maybeExecuted is set if the
// call was sent before, for example by a former primary of the calling group.
func (cl *Client) admit(size int, maybeExecuted bool) (until admissionWait, err error) {
	s := cl.session

	// If the group has lost writes that this client had accepted, the next call reports that, once.
	// An entry replica drops the error, because its next call is for an unrelated stock client.
	err = cl.loss
	cl.loss = nil
	if err != nil && !cl.forwarding {
		return until, err
	}

	// The error for a group that is down promises that the call was not executed, so a call that
	// may have been executed waits instead. That is pointless once an operator has replaced the
	// group.
	waitsForGroup := maybeExecuted && cl.group.replacedErr == nil
	if err = cl.checkAvailable(); err != nil && !waitsForGroup {
		return until, err
	}

	if !s.isOpen() {
		return admissionWait{ready: s.begun, changed: cl.changed, rejected: s.openRejected}, cl.checkRejected()
	}
	return until, cl.checkSize(size)
}

// checkSize rejects a request that is known to exceed the primary's limit.
func (cl *Client) checkSize(size int) error {
	if size <= wire.MaxInMessage { // every primary accepts this size
		return nil
	}
	if limit := cl.maxRequest(); size > limit {
		return errTooLarge(size, uint64(limit))
	}
	return nil
}

// measureCompressed sets r.compressed if compression could enlarge r beyond the primary's limit, so
// that checkSize rejects r before it is sent. If the primary failed before its own rejection
// arrived, the outcome would be unknown, because the next primary may have another limit.
//
// The caller must not hold the lock, because the compressor is user code.
func (cl *Client) measureCompressed(r *Request) {
	// CompressedSize is nil for an uncompressed call. It is expensive, so run it only once, and not
	// for a size that every primary accepts.
	if r.CompressedSize == nil || r.compressed > 0 || r.size() <= wire.MaxInMessage {
		return
	}

	// Another process may have sent this call before. The size error would then wrongly promise
	// that it was not executed.
	if r.MaybeExecuted {
		return
	}

	cl.mu.Lock()
	limit := cl.maxRequest()
	cl.mu.Unlock()

	// checkSize rejects a request above the limit whatever its compressed size.
	if r.size() <= limit && wire.MaxCompressedSize(r.size()) > limit {
		r.compressed = int32(min(r.CompressedSize(r.Message[r.PrefixSize:]), math.MaxInt32))
	}
}

// maxRequest returns the primary's limit on the size of a message, or math.MaxInt if it is unknown.
func (cl *Client) maxRequest() int {
	if l := cl.primaryLink(); l != nil && l.peer.maxRequest > 0 {
		return int(min(l.peer.maxRequest, math.MaxInt))
	}
	return math.MaxInt
}

// acquire asks for room in session s for a request of size bytes. Room is limited by the retry
// buffer, s.frames, which keeps each write until it is stable. If the request may be sent now,
// acquire returns the zero admissionWait. Otherwise it puts t into the session's queue, and returns
// the events after which to call it again.
func (t *waiter) acquire(s *session, size int, kind requestKind) (until admissionWait) {
	// Calls enter in arrival order, so that small requests cannot starve a large one. A read is
	// exempt, because it takes no room. So is a message of a stream that is suspected of crashing
	// primaries (kindPoisonInput): the queued calls wait for that stream, which would deadlock
	// behind them.
	skipsQueue := kind == kindRead || kind == kindPoisonInput

	// t is not in the queue of s yet. It may still be in that of an ended session.
	if t.session != s {
		isNext := skipsQueue || len(s.admissionQueue) == 0
		if isNext && s.hasCapacity(size, kind) {
			return until
		}
		t.leave()
		*t = waiter{s, make(chan struct{}, 1)}
		s.admissionQueue = append(s.admissionQueue, t.wake)
	}

	isFirst := s.admissionQueue[0] == t.wake
	isNext := skipsQueue || isFirst
	if isNext && s.hasCapacity(size, kind) {
		return until
	}

	// Replies normally tell the client which requests are stable and can leave the buffer. A full
	// buffer stops new calls and thus new replies, so the first waiter polls the primary instead.
	until = admissionWait{ready: t.wake, changed: s.ended, full: true}
	if isFirst && kind != kindRead && s.frames.isFull(size) {
		s.requestStable()
		s.client.expectAnswer() // starts the keepalive, which detects an unreachable primary
		until.after = orderRequestInterval
	}
	return until
}

// leave removes the waiter from the queue and wakes the next call.
func (t *waiter) leave() {
	if s := t.session; s != nil {
		s.admissionQueue = slices.DeleteFunc(s.admissionQueue, func(c chan struct{}) bool { return c == t.wake })
		s.wakeNext()
	}
}

// newCall registers a call for which the session has room. A write gets its seqNum here, and its
// request is kept for resending and queued for the backups. c.stream is nil for a unary call.
func (s *session) newCall(ctx context.Context, r *Request, readOnly bool) *call {
	c := &call{Request: r, ctx: ctx, session: s, maybeExecuted: r.MaybeExecuted}
	// A seqNum numbers the requests of a session, so that replicas detect duplicates. s.frames
	// normally assigns the next one.
	if r.SeqNum > 0 {
		// This is a handler's call to another group. The calling group has logged its seqNum, so
		// use that number, and let the call with the next one proceed.
		s.frames.skipTo(r.SeqNum)
		s.client.reserved.enter(s, r.SeqNum)
	}

	// r.Level is the durability that the caller requires before it accepts a reply. Every group
	// provides Reflected, the lowest level, so that need not be requested. Record any higher one
	// even if it equals the group's, because a handover may lower the group's level during the
	// call.
	if r.Level > pb.Level_LEVEL_REFLECTED {
		c.level = r.Level
	}

	// A unary read that goes to the replica in this process needs no embedded metadata. Only
	// call.prepare knows where an attempt goes, so it embeds the metadata of such reads.
	if isUnaryRead := readOnly && c.stream == nil; !isUnaryRead {
		c.embedMetadata()
	}

	// A read goes to the primary only, so it needs neither a seqNum nor a retained frame.
	switch {
	case readOnly && c.stream != nil:
		// bind attaches the stream to c, and queues its opening as the first message.
		c.stream.bind(c)
		return c
	case readOnly:
		// add gives the read an ID, by which its reply finds it.
		s.reads.add(c)
		return c
	}

	c.retained = c.enqueue(r.Method, r.Message)
	c.seqNum = c.retained.frame.SeqNum
	// outstanding tells the replicas how far back the session's unfinished calls reach. It must be
	// the same in every copy of the request, so retries reuse it.
	c.outstanding = c.retained.frame.Outstanding
	if c.stream != nil {
		c.stream.bind(c)
	}
	return c
}

// embedMetadata puts the metadata that handlers may read before the request, so that backups
// execute with the same values. It does nothing for a call that begins again and has it already.
func (c *call) embedMetadata() {
	cl := c.session.client
	// cl.keys names the metadata entries that the group's handlers may read.
	if len(cl.keys) == 0 || c.prefixed {
		return
	}

	c.prefixed = true
	// prefix encodes those entries of the outgoing context, and the caller's declared identity.
	// PrefixSize separates them from the caller's own message.
	if b := cl.prefix(c.ctx, cl.keys, c.Principal); len(b) > 0 {
		c.PrefixSize = len(b)
		c.Message = append(b, c.Message...)
	}
}

// enqueue assigns the next sequence number to a request and queues it for the backups, unless the
// primary will forward it to them.
//
// c.SeqNum is set only for a nested call. Its group has logged that number and the low-water mark,
// up to which all calls have ended, so that each of its primaries sends the same request.
func (c *call) enqueue(method string, message []byte) *retained {
	s := c.session
	relayed := c.chooseRelay(len(message))
	r := s.frames.add(&pb.Frame{Group: s.client.group.id, Session: s.number, Method: method, Message: message,
		Level: c.level, Relay: relayed}, c)
	if c.SeqNum != 0 {
		r.lowWater = c.LowWater
		r.frame.Outstanding = c.SeqNum - c.LowWater
	}
	if relayed {
		s.client.Counts.Relayed.Add(1)
	} else {
		s.client.Counts.FannedOut.Add(1)
		s.fanOut(r.frame.SeqNum, c.isStable())
	}
	return r
}

// awaitAdmission blocks a call that cannot begin, because its session is full or not open yet. It
// returns nil when an event in until has occurred, and the caller should try again. maybeExecuted
// is set if the call was sent before, for example by a former primary of the calling group.
func (cl *Client) awaitAdmission(ctx context.Context, until admissionWait, maybeExecuted bool) error {
	var after <-chan time.Time
	if until.after > 0 {
		after = time.After(until.after)
	}

	select {
	case <-until.ready:
	case <-until.changed:
	case <-until.rejected:
		// The primary has too few replicas to open a session. The error Down promises that the call
		// was not executed, so a call that may have been keeps waiting.
		if !maybeExecuted {
			return errorf(Down, "understudy: nothing was sent: %s", cl.diagnose())
		}
	case <-after:
	case <-cl.ctx.Done():
		return ErrClosed
	case <-ctx.Done():
		cause := "too much is outstanding on the connection, or a call that may have crashed a primary is running alone"
		if !until.full {
			cause = cl.diagnose()
		}
		return errCanceled(maybeExecuted, cause)
	}
	return nil
}

func (cl *Client) diagnose() string {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.diagnoseLocked()
}

func (cl *Client) cancelAdmission(p *waiter) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	p.leave()
}
