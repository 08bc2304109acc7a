package greeterdemo

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"
	"sync"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/replica"
)

// Service is the greeter that the demo replicates. It must reply "Hello NAME, greeting N", and its
// snapshot must be a JSON object that maps names to counts.
type Service interface {
	helloworld.GreeterServer
	replica.Snapshotter
}

// lockedService lets the demo read the state of a Service while the replica executes calls.
type lockedService struct {
	mu sync.Mutex // serializes all calls to Service
	Service
}

func (s *lockedService) SayHello(ctx context.Context, req *helloworld.HelloRequest) (*helloworld.HelloReply, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.Service.SayHello(ctx, req)
}

func (s *lockedService) Snapshot() (func(io.Writer) error, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.Service.Snapshot()
}

func (s *lockedService) Restore(r io.Reader) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.Service.Restore(r)
}

// MarshalJSON returns a snapshot of the service.
func (s *lockedService) MarshalJSON() ([]byte, error) {
	write, err := s.Snapshot()
	if err != nil {
		return nil, err
	}
	var b bytes.Buffer
	err = write(&b)
	return b.Bytes(), err
}

// greeting returns the expected text of the nth reply for name.
func greeting(name string, n uint64) string {
	return "Hello " + name + ", greeting " + strconv.FormatUint(n, 10)
}

// parseGreeting extracts the number from a reply for name, which may contain any characters.
func parseGreeting(name, message string) (uint64, error) {
	digits, ok := strings.CutPrefix(message, "Hello "+name+", greeting ")
	n, err := strconv.ParseUint(digits, 10, 64)
	if !ok || err != nil || n == 0 || greeting(name, n) != message {
		return 0, fmt.Errorf("reply %.100q is not a greeting for %.100q", message, name)
	}
	return n, nil
}
