package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/counter"
)

// adder is both services: values by key. It is what a replica replicates.
type adder struct {
	counter.UnimplementedCounterServer
	counter.UnimplementedStreamsServer

	turn   time.Duration         // for how long a request keeps a core busy
	bulk   int                   // MiB that a snapshot has besides, made as they are written
	behind counter.CounterClient // is called for each Add, before it; nil: nobody is

	mu     sync.Mutex // guards what follows
	now    state
	values map[string]int64
}

// state is what servers that have executed the same calls have alike.
type state struct {
	Adds uint64 `json:"adds"` // calls that were executed
	Sum  int64  `json:"sum"`  // of their deltas
	// History has every call folded in, one after the other: servers that executed the same calls
	// in another order differ in it.
	History uint64 `json:"history"`
}

func newAdder() *adder { return &adder{now: state{History: fnvOffset}, values: map[string]int64{}} }

// fill gives the adder that many keys, none of which the callers use. Nothing is executed by it.
func (a *adder) fill(keys int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for i := range keys {
		a.values[fmt.Sprintf("filled-%08d", i)] = int64(i)
	}
}

func (a *adder) register(s grpc.ServiceRegistrar) {
	counter.RegisterCounterServer(s, a)
	counter.RegisterStreamsServer(s, a)
}

// Add implements counter.CounterServer.
func (a *adder) Add(ctx context.Context, r *counter.AddRequest) (*counter.AddReply, error) {
	if a.behind != nil {
		if _, err := a.behind.Add(ctx, r); err != nil {
			return nil, err
		}
	}
	return &counter.AddReply{Value: a.add(r)}, nil
}

// AddEach implements counter.StreamsServer. Its place is the same whenever it waits, so a replica
// that joins can enter it again.
func (a *adder) AddEach(stream grpc.BidiStreamingServer[counter.AddRequest, counter.AddReply]) error {
	understudy.StreamState(stream.Context(), new(counter.AddReply))
	for {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := stream.Send(&counter.AddReply{Value: a.add(r), Padding: r.GetPadding()}); err != nil {
			return err
		}
	}
}

// Repeat implements counter.StreamsServer. It returns when its caller has gone.
func (a *adder) Repeat(r *counter.AddRequest, stream grpc.ServerStreamingServer[counter.AddReply]) error {
	understudy.StreamState(stream.Context(), new(counter.AddReply))
	for {
		if err := stream.Send(&counter.AddReply{Value: a.value(r.GetKey()), Padding: r.GetPadding()}); err != nil {
			return err
		}
	}
}

func (a *adder) value(key string) int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.values[key]
}

// add executes one request, and returns the key's value. One without a key is only to be held.
func (a *adder) add(r *counter.AddRequest) int64 {
	if r.GetKey() == "" {
		return 0
	}
	for begun := time.Now(); a.turn > 0 && time.Since(begun) < a.turn; {
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	value := a.values[r.GetKey()] + r.GetDelta()
	a.values[r.GetKey()] = value
	a.now.Adds++
	a.now.Sum += r.GetDelta()
	for i := range len(r.GetKey()) {
		a.now.History = fold(a.now.History, uint64(r.GetKey()[i]))
	}
	a.now.History = fold(a.now.History, uint64(value))
	return value
}

// FNV-1a, over words.
const (
	fnvOffset = 14695981039346656037
	fnvPrime  = 1099511628211
)

func fold(h, v uint64) uint64 { return (h ^ v) * fnvPrime }

func (a *adder) state() state {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.now
}

// written is the adder in a snapshot.
type written struct {
	Now    state            `json:"now"`
	Values map[string]int64 `json:"values"`
}

// Snapshot implements replica.Snapshotter.
func (a *adder) Snapshot() (func(io.Writer) error, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	w := written{a.now, maps.Clone(a.values)}
	return func(out io.Writer) error {
		for range a.bulk {
			if _, err := out.Write(bulkMiB()); err != nil {
				return err
			}
		}
		return json.NewEncoder(out).Encode(w)
	}, nil
}

// bulkMiB is each of a snapshot's MiB of bulk.
var bulkMiB = sync.OnceValue(func() []byte {
	b := make([]byte, 1<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(b)
	return b
})

// Restore implements replica.Snapshotter.
func (a *adder) Restore(in io.Reader) error {
	const part = 64 << 10
	for i, b := 0, make([]byte, part); i < a.bulk<<20; i += part {
		if _, err := io.ReadFull(in, b); err != nil {
			return err
		}
		if at := i % (1 << 20); !bytes.Equal(b, bulkMiB()[at:at+part]) {
			return errors.New("the state has changed")
		}
	}
	w := written{Values: map[string]int64{}}
	if err := json.NewDecoder(in).Decode(&w); err != nil {
		return err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.now, a.values = w.Now, w.Values
	return nil
}
