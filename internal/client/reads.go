package client

import (
	"slices"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// reads tracks a session's unary read-only calls.
type reads struct {
	open   map[uint64]*call // by read ID
	nextID uint64
	// large holds the methods whose latest reply was large. An RPC carries such a reply with fewer
	// copies than the session's stream.
	large map[string]bool
}

func newReads() reads {
	return reads{open: map[uint64]*call{}, nextID: wire.MinReadID, large: map[string]bool{}}
}

func (r *reads) add(c *call) {
	c.readID = r.nextID
	r.nextID++
	r.open[c.readID] = c
}

// remove forgets a read that has ended, and records whether its method has large replies. Such a
// method is not multiplexed, because an RPC needs fewer copies. A failure does not show the size.
func (r *reads) remove(c *call) {
	delete(r.open, c.readID)
	switch {
	case c.stream != nil:
	case c.reply.size > wire.MaxInMessage:
		r.large[c.Method] = true
	case c.reply.err == nil && c.reply.header != nil:
		delete(r.large, c.Method)
	}
}

// canMultiplexRead reports whether a read-only call may use the session's stream. The primary
// has no handler for a read index there.
func (l *Link) canMultiplexRead(method string) bool {
	prefersRPC := l.session.reads.large[method] && !l.isLocal
	return method != wire.ReadIndexMethod && !prefersRPC
}

// takeReads adds the queued read-only calls to msgs, which is the result of cursor.take. It reports
// whether none is left to send.
//
// A message without a CallEpoch holds frames to log, and cannot also hold calls to execute.
func (l *Link) takeReads(msgs []*pb.AttachRequest) (_ []*pb.AttachRequest, all bool) {
	s := l.session
	queue := l.sender.reads
	if len(msgs) == 0 {
		msgs = append(msgs, newMuxRequest(s.order, len(queue)))
	} else if msgs[0].CallEpoch == 0 {
		return msgs, false
	}
	frames := make([]pb.Frame, len(queue))
	n := 0
	for size := 0; n < len(queue) && size < wire.ChunkSize; n++ {
		c := queue[n]
		f := &frames[n]
		f.Group = s.client.group.id
		f.Session = s.number
		f.ReadId = c.readID
		f.NoShed = c.forbidsShedding()
		f.Connection = c.connection()
		f.Method = c.Method
		f.Message = c.Message
		f.Level = c.level
		f.TimeoutUs = c.timeoutUs()
		size += addMuxCall(msgs[0], f, c.Request)
	}
	l.sender.reads = slices.Delete(queue, 0, n)
	return msgs, n == len(queue)
}

// dropRead removes c from the unsent read-only calls, if it is among them.
func (s *sender) dropRead(c *call) {
	if i := slices.Index(s.reads, c); i >= 0 {
		s.reads = slices.Delete(s.reads, i, i+1)
	}
}
