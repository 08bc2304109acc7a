package scenario

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const leaseTerm = 3 * time.Second

var leaseTimer = understudy.NewLeaseTimer("lease")

// leaseFuncs keeps a row for leaseTerm: with a lease timer if its key starts with "timer", and
// otherwise with a TTL.
var leaseFuncs = funcs{
	"acquire": acquireLease,
	"renew": func(ctx context.Context, key understudy.Path) error {
		if _, ok := rowTable.Get(ctx, key); !ok {
			return errInjected
		}
		return acquireLease(ctx, key)
	},
	"set":  setIn(leaseTerm),
	"fire": markFired,
	"hold": func(ctx context.Context, _ understudy.Path) error { return sleepInEffect(ctx, 2*leaseTerm) },
}

func acquireLease(ctx context.Context, key understudy.Path) error {
	if strings.HasPrefix(string(key), "timer") {
		rowTable.Put(ctx, key, wrapperspb.String("held"))
		leaseTimer.Set(ctx, key, understudy.Now(ctx).Add(leaseTerm))
	} else {
		rowTable.Put(ctx, key, wrapperspb.String("held"), understudy.TTL(leaseTerm))
	}
	return nil
}

func withLeases(t *testing.T, n int, test func(*testing.T, *rowGroup), opts ...understudytest.Option) {
	expire := func(ctx context.Context, key understudy.Path) error {
		rowTable.Delete(ctx, key)
		return nil
	}
	withFuncs(t, n, leaseFuncs, test, append(opts, understudytest.Tables(rowTable, leaseTimer.Handle(expire)))...)
}

// keepRenewing acquires the leases of keys, and renews each until check is called. An attempt times
// out quickly, so that none is waiting at the primary when an outage ends.
func (g *rowGroup) keepRenewing(keys ...string) (check func()) {
	ctx, cancel := context.WithCancel(g.t.Context())
	var wg sync.WaitGroup
	for _, key := range keys {
		g.want(funcsRun, key, "acquire", "held")
		wg.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(leaseTerm / 3) {
				_, _ = g.call(100*time.Millisecond, funcsRun, key, "renew") // check detects a lost row
			}
		})
	}
	return func() {
		g.t.Helper()
		cancel()
		wg.Wait()
		for _, key := range keys {
			g.want(funcsRun, key, "", "held")
		}
	}
}

func TestRenewedLeaseSurvivesAnOutage(t *testing.T) {
	t.Parallel()
	down := func(d time.Duration, replicas ...int) func(*rowGroup) {
		return func(g *rowGroup) {
			g.PowerCut(replicas...)
			time.Sleep(d)
			for _, i := range replicas {
				g.Start(i)
			}
		}
	}
	for name, outage := range map[string]func(*rowGroup){
		"no primary":            down(2*leaseTerm, 0, 1),
		"below the floor":       down(2*leaseTerm, 1, 2),
		"restart":               down(2*leaseTerm, 0, 1, 2),
		"ends before it is due": down(leaseTerm-700*time.Millisecond, 1, 2),
		"isolated primary": func(g *rowGroup) {
			for i := range 3 {
				g.Network().Pause(hostOf(i))
				g.Link(i).Partition()
			}
			time.Sleep(2 * leaseTerm)
			for i := range 3 {
				g.Network().Resume(hostOf(i))
				g.Link(i).Heal()
			}
		},
		"keys are held": func(g *rowGroup) { _, _ = g.call(time.Minute, funcsAll, "other", "hold") },
	} {
		t.Run(name, func(t *testing.T) {
			withLeases(t, 3, func(t *testing.T, g *rowGroup) {
				check := g.keepRenewing("ttl", "timer")
				g.want(funcsRun, "ttl-abandoned", "acquire", "held")
				g.want(funcsRun, "timer-abandoned", "acquire", "held")
				began := time.Now()
				outage(g)
				g.AwaitInSync(3)
				time.Sleep(max(time.Since(began), leaseTerm) + 500*time.Millisecond) // the grace period
				check()
				g.want(funcsRun, "ttl-abandoned", "", "")
				g.want(funcsRun, "timer-abandoned", "", "")
				g.wantNoMismatch()
			}, understudytest.Journals(disks.Sync))
		})
	}
}

// The primary keeps its lease and its backups, but no write becomes durable.
func TestRenewedLeaseSurvivesHungDisks(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		volumes, journals := newDisks(t, disks.Sync)
		g := newFuncs(t, 3, func() funcs { return leaseFuncs }, journals)
		g.want(funcsRun, "ttl", "acquire", "held")
		for i := range 3 {
			volumes.disk(i).Hang(true)
		}
		renewed := g.start(funcsRun, "ttl", "renew", "held")
		time.Sleep(leaseTerm + time.Second)
		for i := range 3 {
			volumes.disk(i).Hang(false)
		}
		renewed()
		time.Sleep(time.Second)
		g.want(funcsRun, "ttl", "renew", "held")
	})
}

func TestRenewedLeaseSurvivesASlowMove(t *testing.T) {
	t.Parallel()
	withLeases(t, 1, func(t *testing.T, g *rowGroup) {
		g.InitShards()
		source := shard{g, g.Group()}
		added := g.AddShard("s2", 1)
		target := shard{&rowGroup{Cluster: added, t: t}, added.Group()}
		check := g.keepRenewing("ttl")
		install := source.cedeKey("ttl", target)
		time.Sleep(2 * leaseTerm)
		install()
		time.Sleep(2 * leaseTerm)
		check()
	})
}

// The move gives up just before the lease is due, so the lease itself does not wait for its key.
func TestLeaseIsExtendedAfterItsSlotWasLocked(t *testing.T) {
	t.Parallel()
	withLeases(t, 1, func(t *testing.T, g *rowGroup) {
		g.InitShards()
		source := shard{g, g.Group()}
		g.want(funcsRun, "ttl/a", "acquire", "held")
		g.want(funcsRun, "ttl-in-another-slot", "acquire", "held")
		defer g.start(funcsRun, "ttl/b", "hold", "")()
		err := source.cedeWithin(leaseTerm-200*time.Millisecond, slotsOf("ttl", 2), shard{name: "s2"})
		wantStatus(t, err, codes.DeadlineExceeded)
		time.Sleep(time.Second)
		g.want(funcsRun, "ttl/a", "", "held")
		g.want(funcsRun, "ttl-in-another-slot", "", "")
	})
}

func TestOnlyLeasesWaitAfterAnOutage(t *testing.T) {
	t.Parallel()
	withLeases(t, 2, func(t *testing.T, g *rowGroup) {
		g.want(funcsRun, "ttl", "acquire", "held")
		g.want(funcsRun, "plain", "set", "")
		backup := 1 - g.Primary()
		began := time.Now()
		g.Kill(backup)
		time.Sleep(2 * leaseTerm)
		g.Start(backup)
		g.AwaitInSync(2)
		graceEnd := time.Now().Add(time.Since(began))
		time.Sleep(200 * time.Millisecond)
		g.want(funcsRun, "plain", "", "fired")
		g.wantEnd("ttl", graceEnd)
		shard{g, "test"}.wantEqualReplicas()
	}, eachReplica(replica.WithMinInSync(2)))
}

func TestFrequentElectionsDoNotKeepALease(t *testing.T) {
	t.Parallel()
	withLeases(t, 2, func(t *testing.T, g *rowGroup) {
		g.want(funcsRun, "ttl", "acquire", "held")
		g.want(funcsRun, "timer", "acquire", "held")
		for end := time.Now().Add(4 * leaseTerm); time.Now().Before(end); time.Sleep(700 * time.Millisecond) {
			g.handOver()
		}
		g.want(funcsRun, "ttl", "", "")
		g.want(funcsRun, "timer", "", "")
	})
}

// A healthy group must not be mistaken for one that has had an outage, however it replicates.
func TestLeaseEndsOnTimeWithoutAnOutage(t *testing.T) {
	t.Parallel()
	for _, level := range []understudy.Level{understudy.Stable, understudy.Reflected} {
		for i, opt := range []understudytest.Option{
			eachReplica(), eachReplica(replica.WithPassive(replica.Cold)),
			understudytest.Journals(disks.Sync), understudytest.Journals(disks.Async),
		} {
			t.Run(fmt.Sprint(level, i), func(t *testing.T) {
				withLeases(t, 3, func(t *testing.T, g *rowGroup) {
					for _, key := range []string{"ttl", "timer"} {
						g.want(funcsRun, key, "acquire", "held")
						time.Sleep(leaseTerm + 50*time.Millisecond)
						g.wantTimers(0, 0)
						time.Sleep(time.Second) // the scheduler is idle
					}
				}, opt, understudytest.Level(level))
			})
		}
	}
}

// The rows below the keys of the slow timers have TTLs, which must wait for those keys.
func TestSlowTimersDelayNoOtherDeclaration(t *testing.T) {
	t.Parallel()
	const slow = 4100
	synctest.Test(t, func(t *testing.T) {
		g := newFuncs(t, 1, func() funcs {
			return funcs{
				"set": func(ctx context.Context, key understudy.Path) error {
					rowTable.Put(ctx, key+"/child", wrapperspb.String(""), understudy.TTL(time.Second))
					return setIn(0)(ctx, key)
				},
				"fire": func(ctx context.Context, _ understudy.Path) error {
					return sleepInEffect(ctx, 30*time.Second)
				},
				"acquire": acquireLease,
			}
		}, understudytest.Tables(rowTable, leaseTimer.Handle(markFired)))
		var wg sync.WaitGroup
		for first := range 100 {
			wg.Go(func() {
				for i := first; i < slow; i += 100 {
					g.want(funcsRun, fmt.Sprint("slow", i), "set", "")
				}
			})
		}
		wg.Wait()
		g.want(funcsRun, "ttl", "acquire", "held")
		g.want(funcsRun, "timer", "acquire", "held")
		time.Sleep(leaseTerm + 100*time.Millisecond)
		g.want(funcsRun, "ttl", "", "")
		g.want(funcsRun, "timer", "", "heldfired")
		time.Sleep(3*30*time.Second + time.Second)
		g.wantTimers(0, 0)
	})
}

// leaseLedger is a service without tables. A call takes a lease on its name unless that has one,
// and returns the milliseconds that are left.
type leaseLedger struct{ *ledger }

func (leaseLedger) add(ctx context.Context, name string) (int64, error) {
	at, ok := leaseTimer.Due(ctx, understudy.Path(name))
	if !ok {
		at = understudy.Now(ctx).Add(leaseTerm)
		leaseTimer.Set(ctx, understudy.Path(name), at)
	}
	return at.Sub(understudy.Now(ctx)).Milliseconds(), nil
}

func TestLeaseWithoutTablesIsExtendedOnEveryReplica(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			l := leaseLedger{&ledger{}}
			r.RegisterService(&counterDesc, l)
			replica.RegisterTimers(r, leaseTimer.Handle(func(context.Context, understudy.Path) error { return nil }))
			return l
		}, understudytest.Logger(verbose))
		conn := c.Dial("client")
		_, err := add(t.Context(), conn, "a")
		mustSucceed(t, err)
		time.Sleep(leaseTerm - time.Second)
		mustSucceed(t, c.Replica(c.Primary()).Handover(t.Context(), ""))
		time.Sleep(1200 * time.Millisecond)
		if left, err := add(t.Context(), conn, "a"); err != nil || left < 200 || left > 400 {
			t.Errorf("the lease has %d ms left (%v), want about 300", left, err)
		}
		time.Sleep(2 * time.Second)
		c.AwaitExecuted()
		for i := range 2 {
			if s := c.Replica(i).Status(); s.FirstMismatch != nil || s.Timers.Pending > 0 {
				t.Errorf("replica %d has the mismatch %+v and %d timers", i, s.FirstMismatch, s.Timers.Pending)
			}
		}
	})
}
