package scenario

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The writes of a steadyGroup take 8 Mbit/s, unless a test changes their size.
const (
	steadyInterval  = 50 * time.Millisecond
	steadySize      = 50_000
	steadyBandwidth = 8 * simnet.Mbit
)

// thinLinkReason is part of the reason for which a replica behind a thin link is removed.
const thinLinkReason = "the network cannot carry the writes"

// A steadyGroup has quorum commit and little memory. Its client writes at a fixed rate, whether or
// not the earlier calls have returned.
type steadyGroup struct {
	*understudytest.Cluster
	t       *testing.T
	log     *logRecorder
	conn    *grpc.ClientConn
	padding string
	written int64

	handlerTime [5]atomic.Int64 // in nanoseconds, by process in the order of their starts
}

// steadyConfig describes a steadyGroup. The zero value has three replicas and a library client.
type steadyConfig struct {
	replicas int
	stock    bool
	last     []replica.Option // for the last replica
	all      []replica.Option

	restoreTime  time.Duration
	keepsPrimary bool // marks the backups as never-primary, which prevents a handover
}

func runSteady(t *testing.T, name string, config steadyConfig, test func(*testing.T, *steadyGroup)) {
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) { test(t, newSteadyGroup(t, config)) })
	})
}

func newSteadyGroup(t *testing.T, config steadyConfig) *steadyGroup {
	g := &steadyGroup{t: t, log: &logRecorder{}, padding: strings.Repeat("x", steadySize)}
	replicas := max(config.replicas, 3)

	// The state stays small, so that a checkpoint crosses any link quickly.
	register := registerHooked(func(h *hooked) {
		h.handle = func(ctx context.Context, _ string) (int64, error) {
			time.Sleep(time.Duration(g.handlerTime[h.host].Load()))
			return h.ledger.add(ctx, "x")
		}
		h.restore = func(r io.Reader) error {
			time.Sleep(config.restoreTime)
			return h.ledger.Restore(r)
		}
	})
	g.Cluster = understudytest.New(t, replicas, register, withQuorumCommit, g.log.option(),
		understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)),
		understudytest.ReplicaOptions(smallMemory), understudytest.ReplicaOptions(config.all...),
		understudytest.EachReplica(func(host string) []replica.Option {
			var options []replica.Option
			if config.keepsPrimary && host != "replica0" {
				options = append(options, replica.WithNeverPrimary())
			}
			if host == fmt.Sprint("replica", replicas-1) {
				options = append(options, config.last...)
			}
			return options
		}))
	watchMemory(t, g.Cluster, 1)

	if config.stock {
		g.conn = g.DialStock("client", []int{0})
	} else {
		g.conn = g.Dial("client")
	}
	g.writeFor(2 * time.Second) // until the session is attached everywhere
	return g
}

// writeFor starts writes for the duration d, waits for them, and returns the longest latency. Some
// are followed by a read, which counts for their latency.
func (g *steadyGroup) writeFor(d time.Duration) (longest time.Duration) {
	const readEvery = 10

	var mu sync.Mutex
	var calls sync.WaitGroup
	for i := range d / steadyInterval {
		g.written++
		calls.Go(func() {
			began := time.Now()
			if _, err := add(g.t.Context(), g.conn, g.padding); err != nil {
				g.t.Errorf("a write failed after %v: %v", time.Since(began), err)
			}
			if i%readEvery == 0 {
				if _, err := get(g.t.Context(), g.conn); err != nil {
					g.t.Errorf("a read failed: %v", err)
				}
			}

			mu.Lock()
			defer mu.Unlock()
			longest = max(longest, time.Since(began))
		})
		time.Sleep(steadyInterval)
	}
	calls.Wait()
	return longest
}

// wantUndelayed writes for the duration d, and fails the test if a call waits for a slow replica.
func (g *steadyGroup) wantUndelayed(d time.Duration) {
	g.t.Helper()
	if longest := g.writeFor(d); longest > undelayed {
		g.t.Errorf("a write took %v, want at most %v", longest, undelayed)
	}
}

// limitLink lets replica i receive the given multiple of steadyBandwidth, or any amount for 0.
func (g *steadyGroup) limitLink(i int, ratio float64) {
	g.Network().SetBandwidth(simnet.Link{To: fmt.Sprint("replica", i)}, int(ratio*steadyBandwidth))
}

// evictions returns the reason of each eviction in the group's history.
func (g *steadyGroup) evictions() (reasons []string) {
	for _, e := range g.Replica(0).Status().Events {
		if e.Kind == "eviction" {
			reasons = append(reasons, e.Reason)
		}
	}
	return reasons
}

// wantEvictions fails the test unless the history has n evictions, all for a thin link.
func (g *steadyGroup) wantEvictions(n int) {
	g.t.Helper()
	reasons := g.evictions()
	if len(reasons) != n || strings.Count(fmt.Sprint(reasons), thinLinkReason) != n {
		g.t.Errorf("got the evictions %q, want %d that name the network", reasons, n)
	}
}

// wantRejoined writes until n replicas are in-sync, and checks that no write was lost or repeated.
func (g *steadyGroup) wantRejoined(n int) {
	g.t.Helper()
	for began := time.Now(); len(g.View().InSync) < n; g.writeFor(time.Second) {
		if time.Since(began) > 2*time.Minute {
			g.t.Fatalf("the in-sync set is still %v", g.View().InSync)
		}
	}
	if got, err := get(g.t.Context(), g.conn); got != g.written || err != nil {
		g.t.Errorf("get() = %d, %v; want %d", got, err, g.written)
	}
}

func TestThinLinkDelaysNoCall(t *testing.T) {
	t.Parallel()

	// By the link's ratio to the writes, the time for an eviction and an attempt to join again.
	durations := map[float64]time.Duration{
		0.5: 20 * time.Second, 0.75: 30 * time.Second, 0.95: time.Minute, 1.1: 20 * time.Second, 1.6: 20 * time.Second,
	}
	for _, stock := range []bool{false, true} {
		for ratio, duration := range durations {
			name := fmt.Sprintf("stock=%v/%v", stock, ratio)
			runSteady(t, name, steadyConfig{stock: stock}, func(_ *testing.T, g *steadyGroup) {
				moveAway(g.Cluster, 2, 30*time.Millisecond)
				g.limitLink(2, ratio)
				g.wantUndelayed(duration)

				// A backup that lags receives a library client's requests from the primary too, so
				// it may be evicted from a link that would carry one copy.
				if ratio < 1 {
					g.wantEvictions(1)
				} else if stock {
					g.wantEvictions(0)
				}

				g.limitLink(2, 0)
				g.wantRejoined(3)
			})
		}
	}
}

func TestThinLinkDelaysNoCallInOtherGroups(t *testing.T) {
	t.Parallel()
	for name, config := range map[string]steadyConfig{
		"five replicas": {replicas: 5},
		"warm backup":   {replicas: 3, last: []replica.Option{replica.WithPassive(replica.Warm)}},
		"cold backup":   {replicas: 3, last: []replica.Option{replica.WithPassive(replica.Cold)}, stock: true},
	} {
		runSteady(t, name, config, func(_ *testing.T, g *steadyGroup) {
			g.limitLink(config.replicas-1, 0.75)
			g.wantUndelayed(30 * time.Second)
			g.wantEvictions(1)

			g.limitLink(config.replicas-1, 0)
			g.wantRejoined(config.replicas)
		})
	}
}

// The primary has no record of a new process, and so gives it no probation for its evictions.
func TestRestartBehindAThinLinkDelaysNoCall(t *testing.T) {
	t.Parallel()
	for _, ratio := range []float64{0.5, 0.95} {
		for _, losesDisk := range []bool{false, true} {
			name := fmt.Sprintf("%v/losesDisk=%v", ratio, losesDisk)
			runSteady(t, name, steadyConfig{stock: true}, func(_ *testing.T, g *steadyGroup) {
				g.Kill(2)
				g.writeFor(2 * time.Second)
				if losesDisk {
					g.LoseDisk(2)
				}

				g.limitLink(2, ratio)
				g.Start(2)
				g.wantUndelayed(30 * time.Second)
			})
		}
	}
}

// The client's retry buffer holds about a second of these writes. If it filled, the client would
// wait for the backup, which would then never be two seconds behind.
func TestThinLinkFillsNoRetryBuffer(t *testing.T) {
	t.Parallel()
	const factor = 4
	for _, stock := range []bool{false, true} {
		runSteady(t, fmt.Sprint("stock=", stock), steadyConfig{stock: stock}, func(_ *testing.T, g *steadyGroup) {
			g.padding = strings.Repeat("x", factor*steadySize)
			g.limitLink(2, 0.75*factor)
			g.wantUndelayed(10 * time.Second)
			g.wantEvictions(1)
		})
	}
}

// overload writes for 8 s, and fails the test unless the primary slows the writes down.
func (g *steadyGroup) overload() {
	g.t.Helper()
	const duration = 8 * time.Second

	written := inBackground(func() error {
		g.writeFor(duration)
		return nil
	})
	awaitStatus(g.t, g.Cluster, 0, duration, func(s replica.Status) bool { return s.ThrottledBy != "" })
	mustSucceed(g.t, <-written)
}

// watchLag measures, from outside the primary, how long each of three replicas lacks an entry that
// both others have executed. It measures until the first eviction, or until the caller calls the
// returned function. That returns the names of the replicas whose lag has justified an eviction.
func (g *steadyGroup) watchLag() (stop func() map[string]bool) {
	const (
		interval    = 10 * time.Millisecond
		sampleError = 2 * interval

		// The limits in the comment of package membership.
		maxLag           = 2*time.Second - sampleError
		maxLagWithBuffer = 500*time.Millisecond - sampleError
		halfRetryBuffer  = 2 << 20 // with smallMemory
	)

	tooFarBehind := map[string]bool{}
	var watching sync.WaitGroup
	ctx, cancel := context.WithCancel(g.t.Context())
	watching.Go(func() {
		// Each sample adds the last entry that two replicas have executed. It stays in a replica's
		// slice until that has executed it too, so the length gives the age of the oldest one.
		var lacking [3][]uint64
		for ctx.Err() == nil && len(g.View().InSync) == 3 {
			var executed []uint64
			fillsBuffer := false
			for i := range lacking {
				s := g.Replica(i).Status()
				executed = append(executed, s.Executed)
				if s.Name == s.Primary {
					fillsBuffer = s.Memory.Log >= halfRetryBuffer
				}
			}
			median := slices.Sorted(slices.Values(executed))[1]

			for i := range lacking {
				lacking[i] = append(lacking[i], median)
				lacking[i] = slices.DeleteFunc(lacking[i], func(k uint64) bool { return k <= executed[i] })

				lag := time.Duration(len(lacking[i])) * interval
				isOverdue := lag >= maxLag
				blocksSoon := fillsBuffer && lag >= maxLagWithBuffer
				if isOverdue || blocksSoon {
					tooFarBehind[fmt.Sprint("replica", i)] = true
				}
			}
			time.Sleep(interval)
		}
	})

	return func() map[string]bool {
		cancel()
		watching.Wait()
		return tooFarBehind
	}
}

// Replies need the backup behind the thin link, so the primary keeps to its pace.
func TestThinLinkSlowsAGroupThatNeedsIt(t *testing.T) {
	t.Parallel()

	config := steadyConfig{stock: true, all: []replica.Option{replica.WithMinInSync(3)}}
	runSteady(t, "floor of three", config, func(_ *testing.T, g *steadyGroup) {
		g.limitLink(2, 0.75)
		g.overload()
		g.wantEvictions(0)
		g.wantRejoined(3)
	})

	config = steadyConfig{stock: true, keepsPrimary: true}
	runSteady(t, "the better of two thin links", config, func(t *testing.T, g *steadyGroup) {
		g.limitLink(1, 0.75)
		g.limitLink(2, 0.25)
		g.overload()
		g.wantEvictions(1)
		if !inSync(g.Cluster, "replica1") {
			t.Errorf("the in-sync set is %v, and lacks the backup with the better link", g.View().InSync)
		}

		g.limitLink(2, 0)
		g.wantRejoined(3)
	})
}

// The group needs only one of two thin links, and equal links do not keep the backups level. The
// primary may send them a burst in different batches, or look slow and hand over to one of them.
// It may then evict a backup, but only one that has fallen behind the other replicas.
func TestEqualThinLinksCostOnlyABackupThatLags(t *testing.T) {
	t.Parallel()
	for _, keepsPrimary := range []bool{false, true} {
		config := steadyConfig{stock: true, keepsPrimary: keepsPrimary}
		runSteady(t, fmt.Sprint("keepsPrimary=", keepsPrimary), config, func(t *testing.T, g *steadyGroup) {
			g.limitLink(1, 0.75)
			g.limitLink(2, 0.75)
			stop := g.watchLag()
			g.overload()

			g.limitLink(1, 0)
			g.limitLink(2, 0)
			g.wantRejoined(3)

			tooFarBehind := stop()
			for _, e := range g.Replica(0).Status().Events {
				if e.Kind == "eviction" && !tooFarBehind[e.Replica] {
					t.Errorf("the primary has evicted %s, which was not too far behind: %s", e.Replica, e.Reason)
				}
			}
			if len(g.evictions()) > 0 {
				g.wantEvictions(1)
			}
		})
	}
}

// Such a backup would otherwise be evicted, and could rejoin only by halving the rate of calls.
func TestQuorumCommitPacesBackupsThatExecuteSlowly(t *testing.T) {
	t.Parallel()
	for _, slow := range [][]int{{2}, {1, 2}} {
		runSteady(t, fmt.Sprint(slow), steadyConfig{stock: true}, func(t *testing.T, g *steadyGroup) {
			moveAway(g.Cluster, 2, 30*time.Millisecond) // so that replies skip it
			for _, i := range slow {
				g.handlerTime[i].Store(int64(steadyInterval * 5 / 4))
			}

			g.writeFor(10 * time.Second)
			behind := g.Replica(0).Status().Executed - g.Replica(2).Status().Executed
			if limit := uint64(time.Second / steadyInterval); behind > limit {
				t.Errorf("the backup is %d entries behind, want at most %d", behind, limit)
			}
			g.wantEvictions(0)
		})
	}
}

// Every replica needs all of its time for the writes, so a joiner gains only if they are throttled.
func TestQuorumCommitThrottlesForAJoinerOnAGoodLink(t *testing.T) {
	t.Parallel()
	for _, stock := range []bool{false, true} {
		config := steadyConfig{stock: stock, restoreTime: 3 * time.Second}
		runSteady(t, fmt.Sprint("stock=", stock), config, func(t *testing.T, g *steadyGroup) {
			moveAway(g.Cluster, 2, 30*time.Millisecond)
			for i := range g.handlerTime {
				g.handlerTime[i].Store(int64(steadyInterval))
			}
			g.Kill(2)
			g.writeFor(time.Second)
			g.LoseDisk(2)

			g.Start(2)
			g.writeFor(20 * time.Second)
			if !inSync(g.Cluster, "replica2") {
				t.Error("the replica has not rejoined")
			}
			g.log.want(t, "throttling calls until a joiner has caught up")
			g.log.wantNone(t, "disconnected joiner")
		})
	}
}
