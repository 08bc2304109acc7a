package main

import (
	"context"
	"io"
	"math"
	"math/rand"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/kv"
)

func TestThroughputAt(t *testing.T) {
	const ms = time.Millisecond
	points := []ycsbPoint{{Offered: 1000, P99: 2 * ms}, {Offered: 2000, P99: 30 * ms}, {Offered: 3000, P99: 5 * ms},
		{Offered: 4000, P99: 20 * ms}}
	for limit, want := range map[time.Duration]float64{ms: 0, 2 * ms: 1000, 10 * ms: 3500, 50 * ms: 4000} {
		if got := throughputAt(points, limit); math.Abs(got-want) > 0.01 {
			t.Errorf("throughputAt(%v) = %v, want %v", limit, got, want)
		}
	}
}

// A saved panel may predate a system.
func TestTableOmitsUnmeasuredSystems(t *testing.T) {
	p := ycsbPanel{Curves: map[string][]ycsbPoint{"etcd": {{Offered: 1000, P99: time.Millisecond}}}}
	if rows := p.table(); len(rows) != 2 {
		t.Errorf("table = %q, want a header and one row", rows)
	}
}

// stalledKV answers no call until resume is closed.
type stalledKV struct {
	kv.KVClient
	resume chan struct{}
}

func (s stalledKV) Put(context.Context, *kv.Record, ...grpc.CallOption) (*kv.PutReply, error) {
	<-s.resume
	return nil, nil
}

// A stall must count against every operation that was due meanwhile, not only those in flight.
func TestOpenLoopCountsFromIntendedStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := stalledKV{resume: make(chan struct{})}
		time.AfterFunc(time.Second, func() { close(server.resume) })
		c := &ycsbClient{kv: server, deadline: time.Minute, random: rand.New(rand.NewSource(1))}
		r, err := c.run(t.Context(), ycsbLoad{Records: 10, Rate: 10_000}, time.Second)
		if err != nil || r.Calls < 9500 || r.Calls > 10_500 || r.Writes != r.Calls ||
			(r.P50-500*time.Millisecond).Abs() > 25*time.Millisecond {
			t.Errorf("got %+v, %v; want about 10,000 writes with a median of 500ms", r, err)
		}
	})
}

// Two runs of different panels produce one plot and one section.
func TestYCSB(t *testing.T) {
	if testing.Short() {
		t.Skip("starts processes")
	}
	dir := t.TempDir()
	for _, panel := range []string{"a_memory", "b_fsync"} {
		args := []string{"-folder", dir, "-only", panel, "-records", "250", "-window", "50ms"}
		if err := ycsbMain(args, io.Discard, io.Discard); err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range []string{resultsFile, filepath.Join(plotsDir, "ycsb.svg")} {
		b, err := os.ReadFile(filepath.Join(dir, name))
		for _, want := range []string{"YCSB A", "YCSB B", "hashicorp/raft"} {
			if !strings.Contains(string(b), want) {
				t.Errorf("%s lacks %q; error: %v", name, want, err)
			}
		}
	}
}
