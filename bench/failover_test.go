package main

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// After the primary is killed or stopped, another server takes over and all servers keep every
// acknowledged call.
func TestTrialMeasuresFailover(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and many processes")
	}
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := etcd.Stop(); err != nil {
			t.Error(err)
		}
	}()
	for _, c := range []struct {
		system string
		kinds  []fault
		tight  bool
	}{
		{"reflected", []fault{killed, stopped}, false},
		// Use Stable: at Reflected, losing the primary together with a client may cause DataLoss.
		{"stable", []fault{killedWithClient}, false},
		{"etcdraft", []fault{stopped, killed}, true},
	} {
		t.Run(c.system, func(t *testing.T) {
			s, _ := findSystem(c.system)
			f, err := startFleet(t.Context(), s, (&failoverCase{fault: c.kinds[0], tight: c.tight}).config(), etcd.Addr)
			defer f.stop()
			if err != nil {
				t.Fatal(err)
			}
			for _, k := range c.kinds {
				got, err := f.trial(t.Context(), k)
				if err != nil {
					t.Fatalf("%s: %v", k.name, err)
				}
				if g := got.Gap; !g.Recovered || g.Failed > 0 || g.Slowest <= 0 || g.FirstReply <= 0 ||
					g.Calls < minCallsBeforeFault {
					t.Errorf("%s: got %+v, want a measured gap without failed calls", k.name, g)
				}
				if reportsPhases := !s.raft; reportsPhases != (got.Takeover > 0) {
					t.Errorf("%s: got %+v, want phase times only from Understudy", k.name, got)
				}
				t.Logf("%s: %+v", k.name, got)
			}
		})
	}
}

func TestGapOfMeasuresInterruption(t *testing.T) {
	t.Parallel()
	faultAt := time.Now()
	at := func(started, ended int) callSpan {
		return callSpan{faultAt.Add(time.Duration(started) * time.Millisecond),
			faultAt.Add(time.Duration(ended) * time.Millisecond)}
	}
	// The input includes a slow call that ended before the fault, a reply in transit during it, and
	// a later unrelated pause. None of them may affect the result.
	slowest, first := gapOf([]callSpan{at(50, 53), at(-90, -1), at(-3, 1), at(-2, 40), at(-1, 45), at(54, 99)}, faultAt)
	if slowest != 46*time.Millisecond || first != 40*time.Millisecond {
		t.Errorf("gapOf = %v, %v; want 46ms, 40ms", slowest, first)
	}
	if slowest, first := gapOf(nil, faultAt); slowest != 0 || first != 0 {
		t.Errorf("gapOf(nil) = %v, %v; want 0, 0", slowest, first)
	}
}

// fakeServer is a counter client whose Add returns the function's error.
type fakeServer func(context.Context) error

func (s fakeServer) Add(ctx context.Context, _ *counter.AddRequest, _ ...grpc.CallOption) (*counter.AddReply, error) {
	return &counter.AddReply{}, s(ctx)
}

// The client finds the new leader, avoids a server that timed out, and stops at the call's
// deadline.
func TestRetryingClientFindsLeader(t *testing.T) {
	t.Parallel()
	attempts := make([]int, 3)
	answer := func(i int, then fakeServer) counter.CounterClient {
		return fakeServer(func(ctx context.Context) error {
			attempts[i]++
			return then(ctx)
		})
	}
	stopped := func(ctx context.Context) error {
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	}
	follower := func(context.Context) error { return errNotLeader }
	elections := 3
	elected := func(context.Context) error {
		elections--
		if elections >= 0 {
			return errNotLeader
		}
		return nil
	}
	r := &retryingClient{servers: []counter.CounterClient{answer(0, stopped), answer(1, follower), answer(2, elected)},
		attempt: 100 * time.Millisecond}
	for range 2 {
		if _, err := r.Add(t.Context(), nil); err != nil {
			t.Fatal(err)
		}
	}
	if want := []int{1, 4, 5}; attempts[0] != want[0] || attempts[1] != want[1] || attempts[2] != want[2] {
		t.Errorf("attempts per server = %v, want %v", attempts, want)
	}
	elections = 1 << 30
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	if _, err := r.Add(ctx, nil); err == nil {
		t.Error("Add succeeded without a leader")
	}
	r.servers[2] = fakeServer(func(context.Context) error { return status.Error(codes.InvalidArgument, "no") })
	if _, err := r.Add(t.Context(), nil); status.Code(err) != codes.InvalidArgument {
		t.Errorf("application error: got %v, want InvalidArgument", err)
	}
}

// Renders the failover section of RESULTS.md from synthetic trials.
func TestWriteFailovers(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	cases := failoverConfig{runs: 2, peerRuns: 1, levels: []string{"reflected"}, systems: []string{"etcd"}}.cases()
	for _, c := range cases {
		for i := range c.runs {
			c.trials = append(c.trials,
				trial{Gap: gapReport{Slowest: time.Duration(20+i) * time.Millisecond,
					FirstReply: 19 * time.Millisecond},
					Takeover: 2 * time.Millisecond, Duplicates: 3})
		}
	}
	cases[0].notes = []string{"something\nhappened"}
	if err := writeFailovers(dir, &conditions{}, cases); err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(filepath.Join(dir, resultsFile))
	if err != nil {
		t.Fatal(err)
	}
	for _, part := range []string{
		"### SIGSTOP\n\n| ms | runs | slowest call: p50 |",
		"| reflected | 2 | 20.0 | 21.0 | 21.0 | 21.0 | 19.0 | 19.0 | 0 | 6 |", "| etcd, tight | 1 |",
		"### kill -9, 1000 sessions", "- something happened", "failover-stop.svg",
	} {
		if !strings.Contains(string(got), part) {
			t.Errorf("%q is missing from\n%s", part, got)
		}
	}
}
