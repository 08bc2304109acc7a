package executor

import (
	"context"
	"sync"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/orderstate"
)

// Reply is what a turn has said: one entry of the reply log. It is constant once it is logged.
type Reply struct {
	OrderNum        orderstate.OrderNum
	Payload         []byte // the reply's bytes, unless it is an error
	Header, Trailer metadata.MD
	Discarded       bool // its source has said that it won't ask for it again: nothing but its place is here

	st   *spb.Status // the error
	size int         // as it counts in the reply log

	canonical []byte // Payload as it counts in the digest; released at the end of the turn
}

// onlyPlace is what the reply log has of a message without a reply, if it has anything: an opening
// of a streaming call, for which a copy of it may wait.
func tombstone(k orderstate.OrderNum) *Reply { return &Reply{OrderNum: k, Discarded: true} }

// replyOverhead is what a logged reply counts besides its own bytes.
const replyOverhead = 128

// bytes is what a reply counts.
func (r *Reply) bytes() int {
	n := replyOverhead + len(r.Payload)
	if r.st != nil {
		n += proto.Size(r.st)
	}
	for _, md := range [...]metadata.MD{r.Header, r.Trailer} {
		for k, vs := range md {
			n += len(k)
			for _, v := range vs {
				n += len(v)
			}
		}
	}
	return n
}

// Err is the error that the turn has said; nil if it has said a reply.
func (r *Reply) Err() error {
	if r.st == nil {
		return nil
	}
	return status.FromProto(r.st).Err()
}

// replyLog holds what executed turns have said, until their session's source has it. Which sessions
// there are, and what is ordered of them, is orderstate's to know.
type replyLog struct {
	memory *budget.Budget // constant

	mu       sync.Mutex // guards what follows
	sessions map[orderstate.Session]*sessionReplies
	waiting  map[orderstate.MessageID]chan struct{}
	closed   bool
}

// repliesOf is one session's.
type sessionReplies struct {
	replies     map[orderstate.SeqNum]*Reply
	compactedTo orderstate.SeqNum // up to here
	bytes       int               // of replies
	freed       chan struct{}     // closed when there are fewer; nil while nobody waits for that
	completed   completedSet
	hasStreams  bool // it has messages without a reply: those of streaming calls
}

// done is which calls of a session its source has said to be done with.
type completedSet struct {
	upTo  orderstate.SeqNum
	from  orderstate.SeqNum // above says of from+1, from+2, …
	above []byte
}

func (c *completedSet) has(q orderstate.SeqNum) bool {
	if q <= c.upTo {
		return true
	}
	i := q - c.from - 1
	return q > c.from && i/8 < orderstate.SeqNum(len(c.above)) && c.above[i/8]>>(i%8)&1 != 0
}

func newReplyLog(memory *budget.Budget) *replyLog {
	return &replyLog{memory: memory, sessions: map[orderstate.Session]*sessionReplies{},
		waiting: map[orderstate.MessageID]chan struct{}{}}
}

// do does the turns of some entries: what is said of a request is logged, and who waits for it is
// woken.
func (l *replyLog) apply(turns []Entry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, t := range turns {
		if t.Kind == orderstate.Request {
			l.put(t.Message(), t.Logged.AnsweredUpTo, t.reply)
		} else {
			l.applyControlLocked(t.OrderInfo)
		}
	}
}

// own is do for one entry of the group's own.
func (l *replyLog) applyControl(o orderstate.OrderInfo) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.applyControlLocked(o)
}

func (l *replyLog) applyControlLocked(o orderstate.OrderInfo) {
	switch o.Kind {
	case orderstate.Open:
		l.open(o.Session)
	case orderstate.Expire:
		l.expire(o.Session)
	}
}

// log is do for one request.
func (l *replyLog) log(id orderstate.MessageID, answeredUpTo orderstate.SeqNum, reply *Reply) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.put(id, answeredUpTo, reply)
}

func (l *replyLog) open(s orderstate.Session) *sessionReplies {
	replies := &sessionReplies{replies: map[orderstate.SeqNum]*Reply{}}
	l.sessions[s] = replies
	return replies
}

func (l *replyLog) expire(n orderstate.Session) {
	if s := l.sessions[n]; s != nil {
		l.memory.Replies.Add(-s.bytes)
		s.notifyFreed()
		delete(l.sessions, n)
	}
}

// keep logs a session's reply, or nothing but its place: if the source has it, or there is no room.
// Then a call that is issued again, since its reply was lost on the way, is told that it was
// answered.
func (l *replyLog) store(s *sessionReplies, q orderstate.SeqNum, r *Reply) {
	l.remove(s, q)
	size := r.bytes()
	if !r.Discarded && (s.completed.has(q) || !l.memory.FitsReply(size)) {
		r, size = tombstone(r.OrderNum), replyOverhead
	}
	r.size = size
	s.replies[q] = r
	s.bytes += r.size
	l.memory.Replies.Add(r.size)
}

func (l *replyLog) remove(s *sessionReplies, q orderstate.SeqNum) {
	if r := s.replies[q]; r != nil {
		s.bytes -= r.size
		l.memory.Replies.Add(-r.size)
		delete(s.replies, q)
	}
}

// declared: a source has said which of its calls have ended. Their replies are dropped at once.
// What is ordered, and what becomes of a message, doesn't depend on that: whoever asks for such a
// reply all the same is told that it was answered.
func (l *replyLog) discard(n orderstate.Session, upTo orderstate.SeqNum, above []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.sessions[n]
	if s == nil || upTo < s.completed.upTo {
		return
	}
	s.completed.upTo = upTo
	if above != nil {
		s.completed.from, s.completed.above = upTo, above
	}
	for q, r := range s.replies {
		if !r.Discarded && s.completed.has(q) {
			l.store(s, q, r)
		}
	}
	s.notifyFreed()
}

// beyond says whether a session's replies are more than its share.
func (l *replyLog) overQuota(n orderstate.Session) bool {
	if l.memory.Replies.Bytes() <= l.memory.ReplyQuota() { // as it is nearly always: nobody's are
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.sessions[n]
	return s != nil && s.bytes > l.memory.ReplyQuota()
}

// awaitShare waits until a session's replies are within its share, or the log is closed. If ctx
// ends before, it says false, and how many bytes they are.
func (l *replyLog) awaitQuota(ctx context.Context, n orderstate.Session) (used int, within bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for !l.closed {
		s := l.sessions[n]
		if s == nil || s.bytes <= l.memory.ReplyQuota() {
			break
		}
		used = s.bytes
		if s.freed == nil {
			s.freed = make(chan struct{})
		}
		freed := s.freed
		l.mu.Unlock()
		select {
		case <-freed:
		case <-ctx.Done():
		}
		l.mu.Lock()
		if ctx.Err() != nil {
			return used, false
		}
	}
	return 0, true
}

func (s *sessionReplies) notifyFreed() {
	if s.freed != nil {
		close(s.freed)
		s.freed = nil
	}
}

// put logs a reply, nil if there is none, and forgets those that its message's mark says are
// answered. Who waits for it is woken.
func (l *replyLog) put(id orderstate.MessageID, answeredUpTo orderstate.SeqNum, r *Reply) {
	if s := l.sessions[id.Session]; s != nil {
		if r == nil {
			s.hasStreams = true
		} else {
			l.store(s, id.SeqNum, r)
		}
		if answeredUpTo > s.compactedTo {
			l.compact(s, answeredUpTo)
			s.notifyFreed()
		}
	}
	if w, ok := l.waiting[id]; ok {
		close(w)
		delete(l.waiting, id)
	}
}

// answer forgets the replies up to a mark, in no more steps than these are numbers, or replies.
func (l *replyLog) compact(s *sessionReplies, upTo orderstate.SeqNum) {
	if upTo-s.compactedTo > orderstate.SeqNum(len(s.replies)) {
		for q := range s.replies {
			if q <= upTo {
				l.remove(s, q)
			}
		}
		s.compactedTo = upTo
	}
	for s.compactedTo < upTo {
		s.compactedTo++
		l.remove(s, s.compactedTo)
	}
}

// await returns a reply once it is there: of an execution that is over, or in progress. It returns
// nil if ctx ends before, or the log is closed.
func (l *replyLog) await(ctx context.Context, id orderstate.MessageID) *Reply {
	reply, logged := l.get(id, false)
	if logged != nil {
		select {
		case <-logged:
			reply, _ = l.get(id, true)
		case <-ctx.Done():
		}
	}
	return reply
}

// get returns a reply, or a channel that is closed when it is there; neither from a closed log. Of
// what is executed, and has no reply there, only the place is known.
func (l *replyLog) get(id orderstate.MessageID, executed bool) (*Reply, <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return nil, nil
	}
	if s := l.sessions[id.Session]; s != nil {
		if r, ok := s.replies[id.SeqNum]; ok {
			return r, nil
		}
	}
	if executed {
		return tombstone(0), nil
	}
	w, ok := l.waiting[id]
	if !ok {
		w = make(chan struct{})
		l.waiting[id] = w
	}
	return nil, w
}

// begin makes the log one that holds what other does, which nobody else has.
func (l *replyLog) restore(other *replyLog) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.sessions = other.sessions
	l.memory.Replies.Set(other.memory.Replies.Bytes())
}

// close ends every wait.
func (l *replyLog) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	for _, s := range l.sessions {
		s.notifyFreed()
	}
	for id, w := range l.waiting {
		close(w)
		delete(l.waiting, id)
	}
}
