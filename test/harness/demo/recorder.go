package demo

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/transport"
)

// Recorder records the outcome and latency of a client's calls. It is safe for concurrent use, and
// its zero value is ready to use.
type Recorder struct {
	// Monitors, if they are set before the first call, add the calls' paths to the Tally.
	Monitors []*transport.Monitor

	slowCalls slowCalls

	mu       sync.Mutex // guards the fields below
	calls    int
	failed   int
	failures map[string]Failure
}

// Failure summarizes the calls that failed with one status code.
type Failure struct {
	Count int    `json:"count"`
	First string `json:"first"` // error message of the first failure
}

// Tally is the client's summary of a run.
type Tally struct {
	Calls    int                `json:"calls"`
	Failed   int                `json:"failed"`
	Failures map[string]Failure `json:"failures"` // by status code
	Observed json.RawMessage    `json:"observed"` // the result of Load.Stop

	// See transport.Stats. Both are 0 without Monitors.
	FannedOut uint64 `json:"fanned_out"`
	Relayed   uint64 `json:"relayed"`
}

// Add records a call that has just finished. An error without a gRPC status counts as an unreadable
// reply.
func (r *Recorder) Add(began time.Time, err error) {
	r.slowCalls.add(began, time.Now())
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls++
	if err == nil {
		return
	}
	r.failed++
	code := "unreadable reply"
	if s, ok := status.FromError(err); ok {
		code = s.Code().String()
	}
	f := r.failures[code]
	f.Count++
	if f.Count == 1 {
		f.First = err.Error()
	}
	if r.failures == nil {
		r.failures = map[string]Failure{}
	}
	r.failures[code] = f
}

func (r *Recorder) stats() stats {
	r.mu.Lock()
	defer r.mu.Unlock()
	return stats{At: time.Now(), Calls: r.calls, Failed: r.failed}
}

// Tally returns the counts so far.
func (r *Recorder) Tally() Tally {
	var paths transport.Stats
	for _, m := range r.Monitors {
		s := m.Stats()
		paths.FannedOut += s.FannedOut
		paths.Relayed += s.Relayed
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return Tally{
		Calls:     r.calls,
		Failed:    r.failed,
		Failures:  maps.Clone(r.failures),
		FannedOut: paths.FannedOut,
		Relayed:   paths.Relayed,
	}
}

// Show prints a progress line every second until ctx is done.
func (r *Recorder) Show(ctx context.Context, out io.Writer) {
	began := time.Now()
	last := stats{At: time.Now()}
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			longest := r.slowCalls.since(last.At)
			now := r.stats()
			fmt.Fprintf(out, "%s   longest %d ms\n", statsLine(began, last, now), milliseconds(longest))
			last = now
		case <-ctx.Done():
			return
		}
	}
}

// Load generates an example's calls and records them in a Recorder.
type Load interface {
	Start()
	// Stop waits up to 10 s for calls in flight and returns the callers' observations, which are
	// passed to Runner.Verify as JSON.
	Stop() (observed any)
}

// Serve handles the parent process's commands to start, query and stop l, until in reaches EOF.
func (r *Recorder) Serve(ctx context.Context, in io.Reader, out io.Writer, l Load) error {
	return process.NewLink[command, event](out).Serve(ctx, in, func(_ context.Context, cmd command) (event, error) {
		return r.handle(cmd, l)
	})
}

func (r *Recorder) handle(cmd command, l Load) (event, error) {
	switch cmd.Do {
	case doStart:
		l.Start()
		return event{}, nil
	case doStats:
		s := r.stats()
		return event{Stats: &s}, nil
	case doStop:
		observed, err := json.Marshal(l.Stop())
		t := r.Tally()
		t.Observed = observed
		return event{Tally: &t}, err
	case doGaps:
		return event{Gaps: r.slowCalls.gaps(cmd.FaultTimes)}, nil
	}
	return event{}, process.Unknown(cmd)
}
