package differential

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// events is the topic of a script with tables. An event has only its number, because the steps of a
// live read say what it sends for that number. It keeps more events than any script publishes.
var events = understudy.NewTopic[*wrapperspb.UInt64Value]("events", "value", 1<<20)

// topicKey is the only key of events.
const topicKey = string(SharedKey)

// appendEvents appends the events of a publisher on a group. They roll back if the call fails.
func (h *handler) appendEvents() {
	for range h.call.Publish {
		events.Append(h.ctx, understudy.Path(topicKey), new(wrapperspb.UInt64Value))
	}
}

// announceEvents replaces appendEvents on a plain server, once the publisher has succeeded.
func (h *handler) announceEvents() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.published += uint32(h.call.Publish)
	h.changed.Broadcast()
}

// sendLive sends the messages of a live read up to the number end, as their events appear.
func (h *handler) sendLive(end uint32) error {
	if h.replicated && h.call.Live != WaitForEach {
		return h.follow(end)
	}
	for h.sent < end {
		newest, err := h.awaitEvent(h.sent + 1)
		if err != nil {
			return err
		}
		if h.call.Live == FollowLatest {
			h.sent = min(newest, end) - 1
		}
		if err := h.send(h.sizes[h.sent]); err != nil {
			return err
		}
	}
	return nil
}

// awaitEvent waits until the event with the given number exists, and returns the newest number.
func (h *handler) awaitEvent(number uint32) (newest uint32, err error) {
	if h.replicated {
		var last uint64
		err := understudy.Wait(h.ctx, 0, func() bool {
			last = events.Last(h.ctx, understudy.Path(topicKey))
			return last >= uint64(number)
		})
		if err != nil {
			return 0, err
		}
		return sequenceOf(last)
	}
	stop := context.AfterFunc(h.ctx, func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.changed.Broadcast()
	})
	defer stop()
	h.mu.Lock()
	defer h.mu.Unlock()
	for h.published < number && h.ctx.Err() == nil {
		h.changed.Wait()
	}
	return h.published, contextError(h.ctx.Err())
}

// sequenceOf converts the number of an event to that of its message. Numbers jump far above 32 bits
// if the group may have lost events. No script justifies that, so it must show as a difference.
func sequenceOf(event uint64) (uint32, error) {
	if event > math.MaxUint32 {
		return 0, fmt.Errorf("%sthe topic has jumped to %d", scriptPrefix, event)
	}
	return uint32(event), nil
}

// errFollowed ends a call of Follow that has sent all its messages.
var errFollowed = errors.New("the steps have no more messages")

// follow is sendLive with understudy.Follow.
func (h *handler) follow(end uint32) error {
	start := h.sent
	next := func(ctx context.Context, last *message) (*message, error) {
		position := max(start, h.numberOf(last))
		if position >= end {
			return nil, errFollowed
		}
		if h.call.Live == FollowLatest {
			newest, err := sequenceOf(events.Last(ctx, understudy.Path(topicKey)))
			if err != nil || newest <= start {
				return nil, err
			}
			return h.response(min(newest, end)), nil
		}
		event, err := events.Next(ctx, understudy.Path(topicKey), uint64(position))
		if event == nil {
			return nil, err
		}
		number, err := sequenceOf(event.GetValue())
		if err != nil {
			return nil, err
		}
		return h.response(number), nil
	}
	stream := &followedStream{ServerStream: h.stream, handler: h, end: end}
	if err := understudy.Follow(stream, next); !errors.Is(err, errFollowed) {
		return err
	}
	h.sent = end
	return nil
}

// response returns the message for the event with the given number.
func (h *handler) response(number uint32) *message {
	return pad(&message{Sequence: number}, h.sizes[number-1], h.call.Repetitive)
}

// numberOf returns the number of one of the handler's messages, or 0 for nil. Of the messages that
// are too small for their number, it recognizes only the first.
func (h *handler) numberOf(m *message) uint32 {
	if m == nil || m.GetSequence() > 0 {
		return m.GetSequence()
	}
	return uint32(1 + slices.IndexFunc(h.sizes, isUnnumbered))
}

// followedStream is the stream of one call of Follow.
type followedStream struct {
	grpc.ServerStream
	handler *handler
	end     uint32
}

// Send implements grpc.ServerStreamingServer. Follow does not call its function while the window is
// full, but the plain handler continues with its next step. If the window may be full, Send
// therefore ends Follow after the last message.
func (s *followedStream) Send(m *message) error {
	if err := s.SendMsg(m); err != nil {
		return err
	}
	if s.handler.numberOf(m) < s.end {
		return nil
	}
	var window wire.Window
	for _, size := range s.handler.sizes[:s.end] {
		window.Used += wire.WindowCost(size)
	}
	if window.IsFull() {
		return errFollowed
	}
	return nil
}

// lastStart returns when the last copy of c starts.
func (c Call) lastStart() time.Duration { return c.Start + time.Duration(c.Copies-1)*c.Interval }

// publisher returns the call that publishes events, or the zero Call.
func (s Script) publisher() Call {
	if i := slices.IndexFunc(s.Calls, func(c Call) bool { return c.Publish > 0 }); i >= 0 {
		return s.Calls[i]
	}
	return Call{}
}

// waited returns for how long the pauses of c and its waits for events can last.
func (s Script) waited(c Call) time.Duration {
	d := c.usage().paused + time.Duration(c.Token.Block)*tick
	if c.Live != NotLive {
		d += max(0, s.publisher().lastStart()-c.Start)
	}
	return d
}
