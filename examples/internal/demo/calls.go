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
)

// Calls counts what the callers of a client's process do. Its methods may run concurrently; its
// zero value is ready.
type Calls struct {
	holdups holdups

	mu       sync.Mutex // guards what follows
	calls    int
	failed   int
	failures map[string]Failure
}

// A Failure is what calls that failed have in common.
type Failure struct {
	Count int    `json:"count"`
	First string `json:"first"` // what the first of them said
}

// A Tally is all that the callers know in the end.
type Tally struct {
	Calls    int                `json:"calls"`
	Failed   int                `json:"failed"`
	Failures map[string]Failure `json:"failures"` // by status code
	Known    json.RawMessage    `json:"known"`    // what Load.Stop has returned
}

// Add counts a call that has ended, and began at some time. An error that is no status is a reply
// that couldn't be read.
func (c *Calls) Add(began time.Time, err error) {
	c.holdups.add(began, time.Now())
	c.mu.Lock()
	defer c.mu.Unlock()
	c.calls++
	if err == nil {
		return
	}
	c.failed++
	code := "unreadable reply"
	if s, ok := status.FromError(err); ok {
		code = s.Code().String()
	}
	f := c.failures[code]
	if f.Count++; f.Count == 1 {
		f.First = err.Error()
	}
	if c.failures == nil {
		c.failures = map[string]Failure{}
	}
	c.failures[code] = f
}

func (c *Calls) stats() stats {
	c.mu.Lock()
	defer c.mu.Unlock()
	return stats{At: time.Now(), Calls: c.calls, Failed: c.failed}
}

// Tally is what was counted until now.
func (c *Calls) Tally() Tally {
	c.mu.Lock()
	defer c.mu.Unlock()
	return Tally{Calls: c.calls, Failed: c.failed, Failures: maps.Clone(c.failures)}
}

// Show writes a line a second until ctx ends: for a person at a terminal.
func (c *Calls) Show(ctx context.Context, out io.Writer) {
	began, last := time.Now(), stats{At: time.Now()}
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			longest := c.holdups.since(last.At)
			now := c.stats()
			fmt.Fprintf(out, "%s   longest %d ms\n", statsLine(began, last, now), milliseconds(longest))
			last = now
		case <-ctx.Done():
			return
		}
	}
}

// A Load is callers that call, and count it with Calls.
type Load interface {
	Start()
	// Stop lets every caller end its last call, within 10 s, and returns what they know: what
	// Play.Judge gets, through JSON.
	Stop() (known any)
}

// Serve lets the play start and stop the callers, and ask what they have done, until in ends.
func (c *Calls) Serve(ctx context.Context, in io.Reader, out io.Writer, l Load) error {
	return process.NewLink[command, event](out).Serve(ctx, in, func(_ context.Context, asked command) (event, error) {
		return c.answer(asked, l)
	})
}

func (c *Calls) answer(asked command, l Load) (event, error) {
	switch asked.Do {
	case doStart:
		l.Start()
		return event{}, nil
	case doStats:
		s := c.stats()
		return event{Stats: &s}, nil
	case doStop:
		known, err := json.Marshal(l.Stop())
		t := c.Tally()
		t.Known = known
		return event{Tally: &t}, err
	case doGaps:
		return event{Gaps: c.holdups.gaps(asked.Marks)}, nil
	}
	return event{}, process.Unknown(asked)
}
