//go:build linux

package quota

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/turn"
)

const endTasks, putExpiring = "/test.TTLs/EndTasks", "/test.TTLs/PutExpiring"

const ttlsPerCall = 500

var (
	payout = understudy.NewTask[*emptypb.Empty, *emptypb.Empty]("payout", time.Hour).Handle(
		func(context.Context, string, *emptypb.Empty) (*emptypb.Empty, error) { return nil, nil }, nil)

	ttlsDesc = testservice.Describe("test.TTLs",
		// EndTasks writes what ended tasks leave, without the time that a million attempts take.
		ttlMethod("EndTasks", func(ctx context.Context, key understudy.Path, term time.Duration) {
			turn.TxFromContext(ctx).EndTask("payout", string(key), understudy.Now(ctx), term)
		}),
		// The rows are empty, so that the quota admits as many TTLs as it can.
		ttlMethod("PutExpiring", func(ctx context.Context, key understudy.Path, term time.Duration) {
			blobs.Put(ctx, key, new(wrapperspb.StringValue), understudy.TTL(term))
		}))
)

// ttlMethod returns a method that passes ttlsPerCall keys to write. The request's only value is the
// time at which they end, in Unix microseconds.
func ttlMethod(name string, write func(context.Context, understudy.Path, time.Duration)) testservice.Method {
	return testservice.Unary(name, func(_ any, ctx context.Context, in *request) (*emptypb.Empty, error) {
		dueUs, err := strconv.ParseInt(in.GetOneofs()[0], 10, 64)
		if err != nil {
			return nil, err
		}
		term := max(time.UnixMicro(dueUs).Sub(understudy.Now(ctx)), time.Millisecond)
		for i := range ttlsPerCall {
			write(ctx, understudy.Key(in.GetName(), i), term)
		}
		return new(emptypb.Empty), nil
	}).Key("name")
}

func endingIn(d time.Duration) []string { return []string{fmt.Sprint(time.Now().Add(d).UnixMicro())} }

// The quota charges a TTL for only a share of the primary's queue, even if all are due.
func TestGroupSurvivesTheEndOfAllTTLs(t *testing.T) {
	if *limitMiB == 0 {
		t.Skip("takes minutes: run make suite NAME=quota")
	}
	for name, method := range map[string]string{"tasks": endTasks, "rows": putExpiring} {
		t.Run(name, func(t *testing.T) { startGroup(t, true, *limitMiB).surviveExpiry(method) })
	}
}

func (g *group) surviveExpiry(method string) {
	var next atomic.Int64
	began := time.Now()
	written := g.fillWith(method, &next, endingIn(24*time.Hour))
	full := g.status(g.awaitReady()).GetState()

	// Only the first pass shows how long a pass takes. A refused key may be refused again.
	due := endingIn(time.Since(began))
	var renewed atomic.Int64
	var writers sync.WaitGroup
	for range 4 {
		writers.Go(func() {
			for key := renewed.Add(1); key <= next.Load() && !g.t.Failed(); key = renewed.Add(1) {
				if err := g.retry(method, key, due); err != nil {
					g.t.Error(err)
				}
			}
		})
	}
	writers.Wait()

	primary := g.awaitStateBelow(full.GetBytes() * 9 / 10)
	g.kill[primary]()
	g.start(primary)
	g.awaitStateBelow(1 << 10)
	g.t.Logf("ttls=%d state_mib=%.1f quota_mib=%.1f peak_mib=%d limit_mib=%d", written*ttlsPerCall,
		float64(full.GetBytes())/(1<<20), float64(full.GetQuota())/(1<<20), g.peakMiB.Load(), g.limitMiB)
}

// retry repeats a call while the group is overloaded or has too few replicas. It ignores a refusal
// by the quota.
func (g *group) retry(method string, key int64, values []string) error {
	for {
		err := g.call(method, key, values)
		if isOverQuota(err) {
			return nil
		}
		if !isTemporary(err) || g.t.Failed() {
			return err
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// awaitStateBelow waits until the state has less than size bytes, and returns the primary.
func (g *group) awaitStateBelow(size int64) (primary int) {
	g.t.Helper()
	for deadline := time.Now().Add(20 * time.Minute); ; time.Sleep(200 * time.Millisecond) {
		primary = g.awaitReady()
		state := g.status(primary).GetState()
		if state != nil && state.GetBytes() < size {
			return primary
		}
		if g.t.Failed() || time.Now().After(deadline) {
			g.t.Fatalf("the state has %d bytes, want less than %d", state.GetBytes(), size)
		}
	}
}
