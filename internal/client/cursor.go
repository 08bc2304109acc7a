package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// cursor is FIG. 8 for one stream: how far the session's frames, and pendingRemoteOrder, have gone
// there. The zero value has sent nothing.
type cursor struct {
	next        uint64      // the seqNum of the next frame to send
	flushTo     uint64      // frames up to here are sent even to the primary (R12), and if it passes them on
	reflected   uint64      // as orderstate.Source.Multicast counts
	sent        uint64      // the seqNum of the last frame that was taken for sending
	acked       uint64      // the replica has acknowledged frames up to here
	awaitingAck bool        // patience runs: one that was sent isn't acknowledged
	ackTimer    *time.Timer // nil until it is first needed, and one for all frames
}

// rewind makes it go over all of pendingRemoteOrder again, and over the frames that the stream
// hasn't had, or all that are retained.
func (c *cursor) rewind(f *frames, all bool) {
	if all {
		c.next = f.base
	}
	c.reflected = 0
	c.flushTo = f.next() - 1
}

// isFlushed says whether every frame has gone that goes to the primary, too.
func (c *cursor) isFlushed() bool { return c.next > c.flushTo }

// take moves the cursor over the frames of one message, or over one large frame, in several. To the
// primary go those of calls that share its stream; RPCs carry the others. It says whether there are
// no more.
func (c *cursor) take(f *frames, toPrimary *orderstate.Source) (msgs []*pb.AttachRequest, all bool) {
	size := 0
	c.next = max(c.next, f.base)
	for _, r := range f.from(c.next) {
		switch {
		case !c.isFlushed():
		case toPrimary != nil && len(msgs) > 0:
			return msgs, false
		case toPrimary != nil:
			return c.takeMux(f, toPrimary)
		case f.isRelayed(c.next):
			return msgs, true
		}
		if r.frame == nil {
			c.next++
			continue
		}
		if size += r.size(); size > wire.ChunkSize && len(msgs) > 0 {
			return msgs, false
		}
		c.next++
		c.sent = r.frame.SeqNum
		if len(r.frame.Message) > wire.ChunkSize {
			for _, chunk := range wire.Chunks(r.frame) {
				msgs = append(msgs, &pb.AttachRequest{Frames: []*pb.Frame{chunk}})
			}
			return msgs, false
		}
		if len(msgs) == 0 {
			msgs = append(msgs, new(pb.AttachRequest))
		}
		msgs[0].Frames = append(msgs[0].Frames, r.frame)
	}
	return msgs, true
}

// issue moves the cursor over new frames, and takes those of calls that share the primary's stream.
func (c *cursor) takeMux(f *frames, s *orderstate.Source) (msgs []*pb.AttachRequest, all bool) {
	var msg *pb.AttachRequest
	size := 0
	for _, r := range f.from(c.next) {
		metadata, ok := r.muxMetadata()
		if !ok {
			c.next++
			continue
		}
		if size += r.size(); size > wire.ChunkSize && msg != nil {
			return msgs, false
		}
		if msg == nil {
			msg = &pb.AttachRequest{CallEpoch: uint64(s.Epoch()), HeldUpTo: uint64(s.HeldUpTo())}
			msgs = []*pb.AttachRequest{msg}
		}
		c.next++
		c.sent = r.frame.SeqNum
		msg.Frames = append(msg.Frames, r.frame)
		if len(metadata) > 0 {
			msg.Metadata = append(msg.Metadata, &pb.CallMetadata{SeqNum: r.frame.SeqNum, Entries: metadata})
		}
	}
	return msgs, true
}

// takeRuns moves it over pendingRemoteOrder, which goes with the last of the messages, or in
// further ones.
func (c *cursor) takeRuns(s *orderstate.Source, msgs []*pb.AttachRequest) []*pb.AttachRequest {
	var runs []orderstate.Announcement
	runs, c.reflected = s.Multicast(c.reflected)
	last := msgs[len(msgs)-1]
	size := 0
	for _, r := range runs {
		if size += len(r.Sealed); size > wire.ChunkSize && len(last.DestOrderInfo) > 0 {
			last = new(pb.AttachRequest)
			msgs = append(msgs, last)
			size = len(r.Sealed)
		}
		last.DestOrderInfo = append(last.DestOrderInfo, wire.RunToProto(r, false))
	}
	return msgs
}

// calm ends the wait for an acknowledgement.
func (c *cursor) stopAckTimer() {
	if c.awaitingAck {
		c.ackTimer.Stop()
		c.awaitingAck = false
	}
}
