package client

import (
	"container/heap"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// maxOutstanding bounds the distance in seqNums from the oldest call in flight to the next one.
	maxOutstanding = 8192
	// maxRetained bounds a session's retry buffer, in bytes. A replica with little memory can lower
	// the bound, but not below minRetained.
	maxRetained = wire.MaxRetryBuffer
	minRetained = 1 << 20
	// frameOverhead is the number of bytes charged for a frame in addition to its message.
	frameOverhead = 256
)

// retained is a request that may have to be resent. It is dropped once every in-sync replica holds
// it or it can no longer be executed, depending on how its call ended:
//
//	accepted   when its orderNum is stable
//	rejected   immediately
//	abandoned  when the primary has settled it, or when a later request whose low-water
//	           mark covers it is stable
type retained struct {
	frame      *pb.Frame // nil once dropped
	call       *call     // nil once the call has ended or, for a stream input, once it is ordered
	lowWater   uint64    // frames.lowWater when this request was created
	order      orderstate.OrderNum
	replyBytes int // size of the completed call's reply, while replicas may still keep it
}

func (r *retained) size() int { return len(r.frame.GetMessage()) + frameOverhead }

// frames is a session's retry buffer. It holds requests with consecutive seqNums.
type frames struct {
	base     uint64 // the seqNum of list[0]
	list     []*retained
	lowWater uint64 // every call up to this seqNum has ended
	relay
	bytes    int
	maxBytes int
	// accepted holds answered requests that a backup may still lack, lowest orderNum first.
	accepted byOrder
	// abandoned holds requests whose call ended with an unknown outcome, until they are dropped.
	abandoned []*retained
	// unreported is the size of the replies that replicas keep for calls not yet reported as
	// completed. belowLowWater is the part that the next request's low-water mark will free.
	unreported, belowLowWater int
	// settled is the highest low-water mark carried by a request that all in-sync replicas hold.
	// The group will order no more requests up to this seqNum, so they need not be kept.
	settled uint64
}

func newFrames() frames { return frames{base: 1, maxBytes: maxRetained} }

// next returns the next unused seqNum.
func (f *frames) next() uint64 { return f.base + uint64(len(f.list)) }

// skipTo advances the next seqNum, past those used by another process or by calls that never began.
//
// The list is indexed by seqNum, so empty entries fill the gap.
func (f *frames) skipTo(seqNum uint64) {
	if len(f.list) == 0 {
		f.base = seqNum
		f.lowWater = seqNum - 1
		return
	}
	for f.next() < seqNum {
		f.list = append(f.list, new(retained))
	}
	f.advance()
}

// fits reports whether a request of size bytes can be added. An empty buffer accepts any size.
func (f *frames) fits(size int) bool { return f.hasSeqNum() && !f.isFull(size) }

// hasSeqNum reports whether the next seqNum is within the window that replicas accept.
func (f *frames) hasSeqNum() bool { return f.next()-f.lowWater <= maxOutstanding }

// isFull reports whether size more bytes would exceed the byte limit.
func (f *frames) isFull(size int) bool { return f.bytes > 0 && f.bytes+size+frameOverhead > f.maxBytes }

// add sets the frame's seqNum and low-water mark, and retains it.
//
// The mark tells the replicas up to which seqNum all calls have ended. They then discard those
// replies, of belowLowWater bytes, without a separate report.
func (f *frames) add(frame *pb.Frame, c *call) *retained {
	frame.SeqNum = f.next()
	frame.Outstanding = frame.SeqNum - f.lowWater
	f.unreported -= f.belowLowWater
	f.belowLowWater = 0
	r := &retained{frame: frame, call: c, lowWater: f.lowWater}
	f.list = append(f.list, r)
	f.bytes += r.size()
	return r
}

// from returns the entries from seqNum on, including dropped ones.
func (f *frames) from(seqNum uint64) []*retained {
	return f.list[min(max(seqNum, f.base)-f.base, uint64(len(f.list))):]
}

// isMultiplexed reports whether the request is a multiplexed call that waits for its reply.
func (r *retained) isMultiplexed() bool {
	return r.frame != nil && r.call != nil && r.call.attempt.link != nil
}

// inFlight iterates over the unary calls that have not ended.
func (f *frames) inFlight(yield func(*call) bool) {
	for _, r := range f.from(f.lowWater + 1) {
		if r.call != nil && r.call.stream == nil && !yield(r.call) {
			return
		}
	}
}

// callOutcome is how a call ended.
type callOutcome uint8

const (
	endAbandoned callOutcome = iota // the outcome is unknown
	endRejected                     // not executed, and never will be
	endAccepted                     // the reply was delivered
)

// end records the outcome of r's call. order is its orderNum if it was accepted.
//
// A takeover may need an accepted request until it is stable, and an abandoned one, whose outcome
// is unknown, until it is stable or can no longer be ordered. Any other is dropped now.
func (f *frames) end(r *retained, outcome callOutcome, order, stable orderstate.OrderNum) {
	r.call = nil
	r.order = order
	f.unreported += r.replyBytes
	switch {
	case outcome == endAbandoned:
		f.abandoned = append(f.abandoned, r)
	case outcome == endRejected || order == 0:
		f.drop(r)
	default:
		heap.Push(&f.accepted, r)
	}
	f.advance()
	f.sweep(stable)
}

// advance moves the low-water mark past the calls that have ended.
//
// A request's call is nil once it has ended. belowLowWater sums the sizes of the replies that
// replicas can discard when they learn the new mark.
func (f *frames) advance() {
	for _, r := range f.from(f.lowWater + 1) {
		if r.call != nil {
			break
		}
		f.lowWater++
		f.belowLowWater += r.replyBytes
		r.replyBytes = 0
	}
}

// completed returns the set of calls that have ended.
//
// It consists of all seqNums up to the low-water mark, and a bitmap of the later requests whose
// call is nil, which means ended.
func (f *frames) completed() *pb.CompletedCalls {
	e := &pb.CompletedCalls{UpTo: f.lowWater}
	above := f.from(f.lowWater + 1)
	for i, r := range above[:min(len(above), maxOutstanding)] {
		if r.call != nil {
			continue
		}
		for len(e.Above) <= i/8 {
			e.Above = append(e.Above, 0)
		}
		e.Above[i/8] |= 1 << (i % 8)
	}
	return e
}

// takeCompleted returns a report of the completed calls and marks them as reported.
//
// A request's call is nil once it has ended. The report lets the replicas discard the replies, so
// their sizes must not trigger another. advance has moved the sizes up to the low-water mark into
// belowLowWater; the later ones are still in replyBytes.
func (f *frames) takeCompleted() *pb.CompletedCalls {
	for _, r := range f.from(f.lowWater + 1) {
		if r.call == nil {
			r.replyBytes = 0
		}
	}
	f.unreported = 0
	f.belowLowWater = 0
	return f.completed()
}

// sweep drops the requests that the stable point has made unnecessary.
//
// These include the abandoned requests up to a stable request's low-water mark, which the group
// will no longer order.
func (f *frames) sweep(stable orderstate.OrderNum) {
	for len(f.accepted) > 0 && f.accepted[0].order <= stable {
		r := heap.Pop(&f.accepted).(*retained)
		f.settled = max(f.settled, r.lowWater)
		f.drop(r)
	}
	f.dropAbandoned(func(seqNum uint64) bool { return seqNum <= f.settled })
}

// dropAbandoned drops the abandoned requests that are settled, and returns their seqNums.
func (f *frames) dropAbandoned(isSettled func(seqNum uint64) bool) (dropped []uint64) {
	kept := f.abandoned[:0]
	for _, r := range f.abandoned {
		if isSettled(r.frame.SeqNum) {
			dropped = append(dropped, r.frame.SeqNum)
			f.drop(r)
		} else {
			kept = append(kept, r)
		}
	}
	clear(f.abandoned[len(kept):])
	f.abandoned = kept
	f.trim()
	return dropped
}

// trim removes the dropped requests from the start of the list.
func (f *frames) trim() {
	n := 0
	for n < len(f.list) && f.list[n].frame == nil {
		f.list[n] = nil
		n++
	}
	f.list = f.list[n:]
	f.base += uint64(n)
}

func (f *frames) drop(r *retained) {
	f.bytes -= r.size()
	r.frame = nil
}

// byOrder is a min-heap by orderNum.
type byOrder []*retained

func (h byOrder) Len() int           { return len(h) }
func (h byOrder) Less(i, j int) bool { return h[i].order < h[j].order }
func (h byOrder) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *byOrder) Push(x any)        { *h = append(*h, x.(*retained)) }
func (h *byOrder) Pop() any {
	old := *h
	r := old[len(old)-1]
	old[len(old)-1] = nil
	*h = old[:len(old)-1]
	return r
}
