package client

import (
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/traffic"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// cursor tracks which of the session's request frames and order entries (pendingRemoteOrder in FIG.
// 8) have been sent on one stream. The zero value has sent nothing.
type cursor struct {
	next        uint64         // the seqNum of the next frame to send
	flushTo     uint64         // frames up to here are sent even to the primary, and even if relayed
	reflected   uint64         // position of the next order entries to send; see Source.Multicast
	sent        uint64         // the seqNum of the last frame that was taken for sending
	acked       uint64         // the replica has acknowledged frames up to here
	awaitingAck bool           // ackTimer is running
	awaitedAt   time.Duration  // when ackTimer was last started
	ackTimer    *traffic.Timer // shared by all frames; created on first use
}

// rewind schedules all retained order entries and the unsent frames for sending. If all is set, it
// schedules every retained frame.
func (c *cursor) rewind(f *frames, all bool) {
	if all {
		c.next = f.base
	}
	c.reflected = 0
	c.flushTo = f.next() - 1
}

// isFlushed reports whether every frame that rewind scheduled has been handed to the send loop.
func (c *cursor) isFlushed() bool { return c.next > c.flushTo }

// take returns the next messages for the session stream to one replica, and whether nothing is left
// to send. f holds the session's frames by seqNum, and c.next is the first that this stream has not
// sent.
//
// A backup gets the requests to log. The primary normally gets them as RPCs, so its stream, for
// which toPrimary is not nil, takes only multiplexed calls and resent requests.
func (c *cursor) take(f *frames, toPrimary *orderstate.Source) (msgs []*pb.AttachRequest, all bool) {
	size := 0
	c.next = max(c.next, f.base) // the frames before f.base have been dropped
	for _, r := range f.from(c.next) {
		switch {
		case !c.isFlushed():
			// The client is resending its requests, because the stream or the epoch is new. A
			// takeover may need them, so every replica gets them, even the primary.
		case toPrimary != nil && len(msgs) > 0:
			// A message holds either frames to log or multiplexed calls to execute, never both.
			return msgs, false
		case toPrimary != nil:
			return c.takeMux(f, toPrimary)
		case f.isRelayed(c.next):
			// The primary sends the backups this frame and all later ones.
			return msgs, true
		}

		// Skip a request that no replica needs any more.
		if r.frame == nil {
			c.next++
			continue
		}

		// The stream limits the size of a message. A frame that does not fit starts the next batch,
		// and a larger one travels alone, in chunks.
		size += r.size()
		if size > wire.ChunkSize && len(msgs) > 0 {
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
			msgs = append(msgs, &pb.AttachRequest{Frames: f.newBatch(c.sent)})
		}
		msgs[0].Frames = append(msgs[0].Frames, r.frame)
	}
	return msgs, true
}

// takeMux returns the next batch of multiplexed calls. It skips calls sent as separate RPCs.
func (c *cursor) takeMux(f *frames, s *orderstate.Source) (msgs []*pb.AttachRequest, all bool) {
	size := 0
	for _, r := range f.from(c.next) {
		if r.isMultiplexed() {
			if size >= wire.ChunkSize {
				return msgs, false
			}
			if len(msgs) == 0 {
				msgs = append(msgs, newMuxRequest(s, len(f.from(c.next))))
			}
			size += addMuxCall(msgs[0], r.frame, r.call.Request)
			c.sent = r.frame.SeqNum
		}
		c.next++
	}
	return msgs, true
}

// newMuxRequest returns a message with room for the given number of multiplexed calls.
func newMuxRequest(s *orderstate.Source, calls int) *pb.AttachRequest {
	return &pb.AttachRequest{CallEpoch: uint64(s.Epoch()), HeldUpTo: uint64(s.HeldUpTo()),
		Frames: make([]*pb.Frame, 0, min(calls, maxBatch))}
}

// addMuxCall appends a multiplexed call to msg, and returns its approximate size in bytes.
func addMuxCall(msg *pb.AttachRequest, f *pb.Frame, r *Request) (size int) {
	msg.Frames = append(msg.Frames, f)
	size = len(f.Message) + frameOverhead

	var credentials *pb.Credentials
	if r.Credentials != nil {
		credentials = r.Credentials.metadata
	}
	if len(r.Metadata) == 0 && credentials == nil {
		return size
	}

	md := &pb.CallMetadata{CallId: wire.CallID(f), Entries: r.Metadata}
	if credentials != nil {
		// Consecutive calls usually have the same token, which the message then contains once.
		n := len(msg.Credentials)
		if n == 0 || msg.Credentials[n-1] != credentials {
			msg.Credentials = append(msg.Credentials, credentials)
			size += proto.Size(credentials)
		}

		// The index counts from 1, because 0 means no credentials.
		md.Credentials = uint32(len(msg.Credentials))
	}
	msg.Metadata = append(msg.Metadata, md)
	return size + proto.Size(md)
}

// newBatch returns an empty list with room for the frames from seqNum on.
func (f *frames) newBatch(seqNum uint64) []*pb.Frame {
	return make([]*pb.Frame, 0, min(len(f.from(seqNum)), maxBatch))
}

// takeRuns appends the unsent runs of order entries to msgs, adding messages as needed.
func (c *cursor) takeRuns(s *orderstate.Source, msgs []*pb.AttachRequest) []*pb.AttachRequest {
	var runs []orderstate.Announcement
	runs, c.reflected = s.Multicast(c.reflected)
	last := msgs[len(msgs)-1]
	size := 0
	for _, r := range runs {
		size += len(r.Sealed)
		if size > wire.ChunkSize && len(last.DestOrderInfo) > 0 {
			last = new(pb.AttachRequest)
			msgs = append(msgs, last)
			size = len(r.Sealed)
		}
		last.DestOrderInfo = append(last.DestOrderInfo, wire.RunToProto(r, false))
	}
	return msgs
}

func (c *cursor) stopAckTimer() {
	if c.awaitingAck {
		c.ackTimer.Stop()
		c.awaitingAck = false
	}
}
