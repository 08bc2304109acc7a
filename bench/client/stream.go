package client

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/counter"
)

// stream adapts a bidirectional stream to the unary client interface. Each call sends one message
// and waits for the reply.
type stream struct {
	grpc.BidiStreamingClient[counter.AddRequest, counter.AddReply]
}

// Add implements counter.CounterClient.
func (s *stream) Add(_ context.Context, r *counter.AddRequest, _ ...grpc.CallOption) (*counter.AddReply, error) {
	if err := s.Send(r); err != nil && !errors.Is(err, io.EOF) { // after EOF, Recv returns the stream's error
		return nil, err
	}
	return s.Recv()
}

// end closes the stream and waits for the handler to return.
func (s *stream) end() error {
	if err := s.CloseSend(); err != nil {
		return err
	}
	_, err := s.Recv()
	if errors.Is(err, io.EOF) {
		return nil
	}
	return errors.Join(errors.New("stream did not end with EOF"), err)
}

// openStreams opens a stream for each active caller that lacks one and closes those of inactive
// callers. Streams stay open between windows.
func (l *load) openStreams(callers int) (err error) {
	if len(l.streams) == 0 {
		return nil
	}
	for i, c := range l.callers {
		switch {
		case i < callers && c.stream == nil:
			opened, failed := l.streams[i%len(l.streams)].AddEach(context.Background())
			if failed != nil {
				return failed
			}
			c.stream = &stream{opened}
		case i >= callers && c.stream != nil:
			err = errors.Join(err, c.stream.end())
			c.stream = nil
		}
	}
	return err
}
