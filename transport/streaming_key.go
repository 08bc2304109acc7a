package transport

import (
	"io"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/method"
)

// A client-streaming call needs its key to open, because the key selects the shard and is logged
// with the opening. If the key is in the first message, the call therefore begins in SendMsg.

// learnKeyOption sets s.firstMessageKey. Only the group knows the option, because a replica can
// declare it in Go.
func (s *streamingCall) learnKeyOption() error {
	if s.c.cfg.forwarding { // the entry replica has received the message, and has added its key
		return nil
	}
	if err := s.c.awaitMethods(s.ctx); err != nil {
		return err
	}

	if declared, _ := s.c.methodOptions(s.request.Method); method.IsFromFirstMessage(declared.Key) {
		s.firstMessageKey = declared.Key
	}
	return nil
}

// beginWithFirst begins the call with the key in first, whose encoding is message. It returns
// io.EOF if the call has ended instead. As in gRPC, RecvMsg then returns the status.
func (s *streamingCall) beginWithFirst(first proto.Message, message []byte) error {
	key, err := method.FirstMessageKey(s.request.Method, s.firstMessageKey, first, message)
	if err != nil {
		s.failBeforeStart(err)
		return io.EOF
	}
	if !s.claimStart() {
		return io.EOF
	}

	md, _ := metadata.FromOutgoingContext(s.ctx)
	md = metadata.Join(md) // not nil
	md.Set(method.FirstMessageEntry, key)
	if err := s.begin(metadata.NewOutgoingContext(s.ctx, md), nil); err != nil {
		s.end(err)
		return io.EOF
	}
	if s.awaitCredentials() != nil {
		return io.EOF
	}
	return nil
}
