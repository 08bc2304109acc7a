package frontend

import (
	"bytes"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// A read-only stream resumes from the last message that its client has received. The primary labels
// each message with a pb.Resumption, and the client returns the label with the message. If the
// message may not hold the handler's position, the call fails rather than repeat or skip messages.

var (
	errSentBeforeResuming = status.Error(codes.Unavailable, "understudy: resume the stream: its handler sends a "+
		"message before it calls Follow or LastDelivered; open the stream again, and let Follow send every message")
	errNotFollowed = status.Error(codes.Unavailable, "understudy: resume the stream: its handler has sent the "+
		"last message outside Follow; open the stream again, and let Follow send every message")
	errPositionAltered = status.Error(codes.Unavailable, "understudy: resume the stream: a server interceptor has "+
		"changed a field of the last message that may hold its position; open the stream again, and keep that field")
	errPromoted = status.Error(codes.DataLoss, "understudy: resume the stream: an operator has promoted a replica "+
		"whose state may differ from what the stream has sent; discard the position, and read the state again")
)

// checkPromotion returns an error if the call began on a state that a promotion has discarded. The
// client cannot notice that by itself, because the log is intact. ServedEpoch is 0 for a call that
// no primary has served yet.
func (c *serverStream) checkPromotion() error {
	served := uint64(c.header.ServedEpoch)
	if served != 0 && served < c.m.Executor.Discarded().GetPromotedEpoch() {
		return errPromoted
	}
	return nil
}

// resumptionOf returns the label of a message that the handler is sending. The label tells the next
// primary who can resume the stream from it: Follow, the handler's own code, or nobody, if the
// handler has called neither LastDelivered nor Follow (resumes is false).
func (r *readOnlyStream) resumptionOf(message any) pb.Resumption {
	switch {
	case !r.c.resumes.Load():
		return pb.Resumption_RESUMPTION_UNSPECIFIED
	case r.turn.Live != nil && r.turn.Live.IsSending(message):
		return pb.Resumption_RESUMPTION_FOLLOW
	default:
		return pb.Resumption_RESUMPTION_HANDLER
	}
}

// altersPosition reports whether the interceptors, in turning the handler's message into sent, have
// changed a field that may hold the position. In an event of a topic that is the number. In another
// message it is any field that the handler has set.
//
// After a failover, a read-only handler continues from the position in the client's last message.
// If that was changed, the stream must fail rather than skip or repeat messages.
func (c *serverStream) altersPosition(message, sent []byte) bool {
	if bytes.Equal(message, sent) {
		return false
	}

	before := c.method.NewReply().ProtoReflect()
	after := c.method.NewReply().ProtoReflect()
	if proto.Unmarshal(message, before.Interface()) != nil || proto.Unmarshal(sent, after.Interface()) != nil {
		return false // decodeLast would report the malformed message
	}

	// A field that only the interceptors have set cannot hold the handler's position.
	var set, changed []protoreflect.FieldDescriptor
	for field, value := range before.Range {
		set = append(set, field)
		if !after.Has(field) || !value.Equal(after.Get(field)) {
			changed = append(changed, field)
		}
	}

	// A message with a topic's number field is an event, whose other fields may change freely.
	if isNumber := c.server.app.Catalog().IsNumberField; slices.ContainsFunc(set, isNumber) {
		return slices.ContainsFunc(changed, isNumber)
	}
	return len(changed) > 0
}

// LastDelivered implements turn.Streaming.
func (r *readOnlyStream) LastDelivered(m proto.Message) bool {
	resumed, _ := r.c.decodeLast(m) // after an error the call has ended, and the handler's next Send fails
	return resumed
}

// LastFollowed implements live.Client.
func (r *readOnlyStream) LastFollowed(m proto.Message) (resumed bool, err error) {
	if r.c.header.Resumption == pb.Resumption_RESUMPTION_HANDLER {
		return false, r.c.fail(errNotFollowed)
	}
	return r.c.decodeLast(m)
}

// decodeLast fills m with the client's last message, if it has one. An error ends the call: if the
// handler started from the beginning instead, the client would receive duplicates. Accepted counts
// the client's messages, and ALTERED means that an interceptor may have changed the position in the
// last one.
func (c *serverStream) decodeLast(m proto.Message) (resumed bool, err error) {
	c.resumes.Store(true)
	if c.header.Accepted == 0 {
		return false, nil
	}
	if c.header.Resumption == pb.Resumption_RESUMPTION_ALTERED {
		return false, c.fail(errPositionAltered)
	}

	last, err := c.queue.awaitLast()
	if err != nil {
		return false, err
	}
	err = c.fail(executor.Unmarshal(last, m))
	return err == nil, err
}
