package frontend

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/method"
	"github.com/understudy-rpc/understudy/internal/protocodec"
	"github.com/understudy-rpc/understudy/replica/internal/forward"
)

// firstMessageTimeout is how long an entry replica waits for the message that holds a stream's key.
// The interceptors of a read run at the primary, so the client may not be authenticated yet.
const firstMessageTimeout = 30 * time.Second

var errFirstMessageTimeout = status.Errorf(codes.DeadlineExceeded,
	"understudy: the stream's key is in its first message, which has not arrived within %v", firstMessageTimeout)

// awaitKey receives the first request, and adds its key to r. From there on the stream is like one
// whose client has sent the key as metadata.
func (c *stockStream) awaitKey(r *forward.Request) error {
	first := c.method.NewRequest()
	received := make(chan error, 1)
	go c.run(func() error { return c.RecvMsg(first) }, func(err error) { received <- err })

	var err error
	select { // gRPC cancels the RPC after the handler returns, which ends the goroutine
	case err = <-received:
	case <-time.After(firstMessageTimeout):
		return errFirstMessageTimeout
	case <-c.ctx.Done():
		return StatusOf(context.Cause(c.ctx))
	}
	if errors.Is(err, io.EOF) {
		return method.ErrNoFirstMessage
	}
	if err != nil {
		return err
	}

	encoded, err := proto.Marshal(protocodec.MessageOf(first))
	if err != nil {
		return status.Errorf(codes.Internal, "understudy: encode the first message: %v", err)
	}
	keys, err := c.method.Keys(encoded)
	if err != nil {
		return err
	}

	c.first = first
	r.Metadata = withValues(r.Metadata, method.FirstMessageEntry, keys...)
	if !c.method.ReadOnly { // backups take the key from the log
		r.Caller = withValues(r.Caller, method.FirstMessageEntry, keys...)
	}
	return nil
}

// nextRequest returns the next request to forward. It begins with c.first, if awaitKey has read
// ahead to find the stream's key.
func (c *stockStream) nextRequest() (proto.Message, error) {
	if first := c.first; first != nil {
		c.first = nil
		return first, nil
	}

	request := c.method.NewRequest()
	return request, c.RecvMsg(request)
}
