package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
)

// greeter counts the greetings for each name. It needs no mutex, because a replica never runs
// handlers, Snapshot or Restore concurrently.
type greeter struct {
	helloworld.UnimplementedGreeterServer
	counts map[string]uint64
}

func newGreeter() *greeter { return &greeter{counts: map[string]uint64{}} }

// SayHello runs on every replica, so it must be deterministic: its result depends only on the state
// and the request. A handler that needs the time calls understudy.Now instead of time.Now.
func (g *greeter) SayHello(_ context.Context, req *helloworld.HelloRequest) (*helloworld.HelloReply, error) {
	name := req.GetName()
	if name == "" {
		return nil, status.Error(codes.InvalidArgument, "name is required")
	}
	g.counts[name]++
	return &helloworld.HelloReply{Message: fmt.Sprintf("Hello %s, greeting %d", name, g.counts[name])}, nil
}

// Snapshot captures the state for a joining replica. The returned function may run concurrently
// with later calls, so it writes a copy.
func (g *greeter) Snapshot() (write func(io.Writer) error, err error) {
	counts := maps.Clone(g.counts)
	return func(w io.Writer) error { return json.NewEncoder(w).Encode(counts) }, nil
}

// Restore replaces the state with a snapshot. On error the state is unchanged.
func (g *greeter) Restore(r io.Reader) error {
	var counts map[string]uint64
	if err := json.NewDecoder(r).Decode(&counts); err != nil {
		return fmt.Errorf("decode snapshot: %w", err)
	}
	if counts == nil {
		return errors.New("decode snapshot: got null, want an object")
	}
	g.counts = counts
	return nil
}
