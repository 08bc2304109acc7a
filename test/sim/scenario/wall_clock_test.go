package scenario

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests check that no guarantee depends on one wall clock.

const day = 24 * time.Hour

// wallClocks sets the wall clocks of a rowGroup, and counts the warnings about them.
type wallClocks struct {
	slog.Handler
	offsets  sync.Map // host to time.Duration
	warnings atomic.Int64
}

func (w *wallClocks) set(offset time.Duration, hosts ...string) {
	for _, host := range hosts {
		w.offsets.Store(host, offset)
	}
}

func (w *wallClocks) of(host string) func() time.Time {
	return func() time.Time {
		offset, _ := w.offsets.LoadOrStore(host, time.Duration(0))
		return time.Now().Add(offset.(time.Duration))
	}
}

func (w *wallClocks) Enabled(context.Context, slog.Level) bool { return true }
func (w *wallClocks) WithAttrs([]slog.Attr) slog.Handler       { return w }

func (w *wallClocks) Handle(_ context.Context, r slog.Record) error {
	if r.Level == slog.LevelWarn && strings.Contains(r.Message, "wall clock") {
		w.warnings.Add(1)
	}
	return nil
}

var allReplicas = []string{"replica0", "replica1", "replica2"}

// withWallClocks runs test against n replicas with journals. They have executed a call with the
// idempotency key "id".
func withWallClocks(t *testing.T, n int, test func(*testing.T, shard, *wallClocks), opts ...understudytest.Option) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := &wallClocks{Handler: verbose.Handler()}
		opts = append(opts, withDisks, understudytest.WallClocks(w.of), understudytest.Logger(slog.New(w)))
		g := shard{newRowGroup(t, n, opts...), "test"}
		g.conn = g.Dial("client")
		g.wantOnce("id", "k", "add:1", "1")
		test(t, g, w)
	})
}

// wantNow checks how far Now is ahead of the true time, in a write and in a read.
func (s shard) wantNow(ahead time.Duration) {
	s.t.Helper()
	for _, method := range []string{rowsRun, rowsGet} {
		got, err := s.call(time.Minute, method, "clock", "now")
		mustSucceed(s.t, err)
		now, err := time.Parse(time.RFC3339Nano, got)
		mustSucceed(s.t, err)
		if d := time.Until(now); (d - ahead).Abs() > time.Second {
			s.t.Errorf("%s: Now is %v ahead, want %v", method, d, ahead)
		}
	}
}

// restartAfter cuts the power of n replicas, and starts them again after the outage.
func (s shard) restartAfter(outage time.Duration, n int, meanwhile func()) {
	_ = s.conn.Close()
	s.PowerCut([]int{0, 1, 2}[:n]...)
	time.Sleep(outage)
	meanwhile()
	for i := range n {
		s.Start(i)
	}
	s.conn = s.Dial("client")
}

func TestWallClockBriefJumpChangesNothing(t *testing.T) {
	for name, c := range map[string]struct {
		replicas, wrong int
		offset          time.Duration
	}{
		"primary ahead": {3, 1, day + time.Hour}, "primary behind": {3, 1, -day},
		"all ahead": {3, 3, day + time.Hour}, "only replica ahead": {1, 1, day + time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			withWallClocks(t, c.replicas, func(t *testing.T, g shard, w *wallClocks) {
				g.want(rowsRun, "timer", "timerin:1h", "")
				w.set(c.offset, allReplicas[:c.wrong]...)
				g.wantOnce("other", "other", "add:1", "1")
				time.Sleep(time.Second)
				g.wantNow(0)
				g.wantOnce("id", "k", "add:1", "1")
				w.set(0, allReplicas...)
				g.wantNow(0)
				g.wantOnce("id", "k", "add:1", "1")
				g.want(rowsGet, "timer", "", "")
				if got := w.warnings.Load(); got != int64(c.wrong) {
					t.Errorf("%d warnings, want %d", got, c.wrong)
				}
			})
		})
	}
}

func TestWallClockOfANewPrimaryIsOutvoted(t *testing.T) {
	for _, offset := range []time.Duration{2 * day, -2 * day} {
		t.Run(offset.String(), func(t *testing.T) {
			withWallClocks(t, 3, func(t *testing.T, g shard, w *wallClocks) {
				w.set(offset, "replica1")
				time.Sleep(time.Minute) // the log's last time is now old
				mustSucceed(t, g.Replica(0).Handover(t.Context(), "replica1"))
				g.wantNow(0)
				g.Kill(0) // two clocks remain, and disagree
				time.Sleep(6 * time.Minute)
				g.wantNow(0)
				g.wantOnce("id", "k", "add:1", "1")
			})
		})
	}
}

func TestWallClockMajorityDecidesAfterAnOutage(t *testing.T) {
	for _, wrong := range allReplicas {
		for _, offset := range []time.Duration{2 * day, -30 * day} {
			t.Run(wrong+"/"+offset.String(), func(t *testing.T) {
				withWallClocks(t, 3, func(t *testing.T, g shard, w *wallClocks) {
					g.want(rowsRun, "timer", "timerin:1h", "")
					g.restartAfter(7*day, 3, func() { w.set(offset, wrong) })
					g.wantNow(0)
					g.wantOnce("id", "k", "add:1", "1") // only wall clocks have measured the outage
					time.Sleep(time.Second)
					g.want(rowsGet, "timer", "", "t")
				})
			})
		}
	}
}

// Only the last replica of a group that was stopped gracefully takes part in the takeover.
func TestWallClocksOfJoinersCountAfterAnOutage(t *testing.T) {
	withWallClocks(t, 3, func(t *testing.T, g shard, w *wallClocks) {
		for i := 2; i > 0; i-- {
			g.Kill(i)
			g.AwaitInSync(i)
		}
		g.restartAfter(7*day, 1, func() {
			w.set(2*day, "replica0")
			g.Start(1)
			g.Start(2)
		})
		g.wantNow(0)
	})
}

// The takeover waits for the missing member, while the other replicas' reports of their clocks age.
func TestTimeIsCurrentAfterAStartWithoutAMember(t *testing.T) {
	for _, order := range [][]int{{0, 1, 2}, {2, 1, 0}, {2, 0, 1}} {
		for missing := range 3 {
			t.Run(fmt.Sprint(order, " without ", missing), func(t *testing.T) {
				withWallClocks(t, 3, func(t *testing.T, g shard, w *wallClocks) {
					_ = g.conn.Close()
					for _, i := range order {
						g.Stop(i)
					}
					time.Sleep(time.Minute)

					for i := range 3 {
						if i != missing {
							g.Start(i)
						}
					}
					g.AwaitInSync(2)
					g.conn = g.Dial("client")
					g.wantNow(0)
					if got := w.warnings.Load(); got != 0 {
						t.Errorf("%d warnings about correct wall clocks", got)
					}
				}, understudytest.Level(understudy.Stable))
			})
		}
	}
}

func TestWallClockOfTheFirstPrimaryIsOutvoted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := new(wallClocks)
		w.set(day, "replica0")
		g := shard{newRowGroup(t, 3, understudytest.WallClocks(w.of)), "test"}
		g.conn = g.Dial("client")
		g.wantNow(0)
	})
}

// A group must follow clocks that nothing contradicts, but its idempotency keys do not age.
func TestWallClockStepDoesNotExpireIdempotencyKeys(t *testing.T) {
	t.Run("restart", func(t *testing.T) {
		withWallClocks(t, 1, func(t *testing.T, g shard, w *wallClocks) {
			g.restartAfter(time.Second, 1, func() { w.set(2*day, "replica0") })
			g.wantNow(2 * day)
			g.wantOnce("id", "k", "add:1", "1")
		})
	})
	t.Run("checkpoint and snapshot", func(t *testing.T) {
		withWallClocks(t, 2, func(t *testing.T, g shard, w *wallClocks) {
			w.set(2*day, allReplicas...)
			time.Sleep(6 * time.Minute)
			g.wantNow(2 * day)
			g.wantOnce("other", "other", "add:1", "1")
			g.Start(g.AddReplica())
			g.AwaitInSync(3)
			mustSucceed(t, g.Replica(0).Handover(t.Context(), "replica2"))
			g.wantOnce("id", "k", "add:1", "1")
			restore := g.save()
			w.set(4*day, allReplicas...)
			g.Kill(2)
			restore()
			g.conn = g.Dial("late")
			g.wantNow(4 * day)
			g.wantOnce("id", "k", "add:1", "1")
			g.wantOnce("other", "other", "add:1", "1")
		})
	})
	t.Run("move", func(t *testing.T) {
		withWallClocks(t, 2, func(t *testing.T, g shard, w *wallClocks) {
			w.set(2*day, "b-replica0", "b-replica1")
			b := g.addShard("b")
			g.InitShards()
			b.TakeKeys("k")
			g.wantOnce("id", "k", "add:1", "1")
			g.TakeKeys("k")
			g.wantOnce("id", "k", "add:1", "1")
		})
	})
}
