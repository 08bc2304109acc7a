package scenario

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// linkFault disconnects a backup from another host until the link is healed.
type linkFault func(c *understudytest.Cluster, backup, other string)

func refuseBoth(c *understudytest.Cluster, a, b string) {
	c.Network().Refuse(simnet.Link{From: a, To: b})
	c.Network().Refuse(simnet.Link{From: b, To: a})
}

// resetAtBackup partitions a link and resets only the backup's end. This is the worst case: the
// backup notices at once, the primary only after a timeout.
func resetAtBackup(c *understudytest.Cluster, backup, other string) {
	c.Network().ResetEnd(backup, other)
	partition(c, backup, other)
}

var linkFaults = []struct {
	name  string
	apply linkFault
}{
	{"refused", refuseBoth},
	{"reset at the backup", resetAtBackup},
	{"black hole", partition},
	{"outbound black hole", drop},
	{"inbound black hole", func(c *understudytest.Cluster, backup, other string) { drop(c, other, backup) }},
}

func (f linkFault) between(c *understudytest.Cluster, side, rest []string) {
	for _, a := range side {
		for _, b := range rest {
			f(c, a, b)
		}
	}
}

func hostNames(prefix string, n int) (names []string) {
	for i := range n {
		names = append(names, fmt.Sprint(prefix, i))
	}
	return names
}

// dialWitnesses connects n idle clients and returns their hosts. A backup asks such witnesses to
// confirm that the primary is unreachable, so a test that needs a live primary to be deposed
// disconnects them from it.
func dialWitnesses(t *testing.T, c *understudytest.Cluster, n int) []string {
	hosts := hostNames("witness", n)
	for _, host := range hosts {
		if _, err := get(t.Context(), c.Dial(host)); err != nil {
			t.Fatal(err)
		}
	}
	return hosts
}

// Backups that reach etcd and each other, but not the primary, are evicted and no call fails.
func TestIsolatedBackupIsEvicted(t *testing.T) {
	// The pause between calls decides whether a client sends to every replica, lets the primary
	// relay its requests, or is idle.
	pauses := []time.Duration{10 * time.Millisecond, 300 * time.Millisecond, time.Hour}
	for i, tc := range []struct{ replicas, isolated, clientsCutOff int }{
		{2, 1, 2}, {2, 1, 0}, {3, 1, 2}, {3, 1, 0}, {3, 2, 2}, {3, 2, 1}, {3, 2, 0}, {5, 1, 2}, {5, 3, 2},
	} {
		for k, fault := range linkFaults {
			level := levels[(i+k/2)%len(levels)]
			pause := pauses[(i+k)%len(pauses)]
			t.Run(fmt.Sprintf("%v/%s/%v/%v", tc, fault.name, level, pause), func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					c := understudytest.New(t, tc.replicas, registerLedger, understudytest.Level(level),
						understudytest.Logger(verbose), minInSync(min(tc.replicas-tc.isolated, 2)))
					l := startLoad(t, c, 2, pause)
					time.Sleep(min(5*pause, 1500*time.Millisecond))
					replicas := hostNames("replica", tc.replicas)
					left := tc.replicas - tc.isolated
					side := replicas[left:]
					rest := slices.Concat(replicas[:left], hostNames("client", tc.clientsCutOff))
					epoch := c.View().Epoch

					fault.apply.between(c, side, rest)
					time.Sleep(100 * time.Millisecond)
					l.setPause(max(pause, 100*time.Millisecond))
					time.Sleep(700 * time.Millisecond)
					if view := c.View(); view.Epoch != epoch || len(view.InSync) != left {
						t.Errorf("primary %v, in-sync %v; want %v evicted", view.Primary, view.InSync, side)
					}
					linkFault(healLink).between(c, side, rest)
					l.settle(allExcept(tc.replicas))
				})
			})
		}
	}
}

// The backups are disconnected from the client and then from the primary. They must be evicted,
// instead of assuming that the group has no clients and deposing the healthy primary.
func TestBackupsIsolatedInTwoStepsAreEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerLedger, understudytest.Logger(verbose))
		c.SetMinInSync(1)
		l := startLoad(t, c, 1, 50*time.Millisecond)
		for _, other := range []string{"client0", "replica0"} {
			time.Sleep(200 * time.Millisecond)
			refuseBoth(c, "replica1", other)
			refuseBoth(c, "replica2", other)
		}
		time.Sleep(200 * time.Millisecond)
		if view := c.View(); view.Primary.Name != "replica0" || len(view.InSync) != 1 {
			t.Errorf("primary %v, in-sync %v; want replica0 alone", view.Primary, view.InSync)
		}
		l.finish()
		l.check([]int{0})
	})
}

// timeToElection returns how long it takes until the store names a primary other than replica0.
func timeToElection(c *understudytest.Cluster) time.Duration {
	start := time.Now()
	for c.View().Primary.Name == "replica0" && time.Since(start) < 10*time.Second {
		time.Sleep(time.Millisecond)
	}
	return time.Since(start)
}

// Asking witnesses (clients and other backups) to confirm the primary's failure delays a failover
// by at most a round trip. A backup without witnesses still takes over, but later.
func TestPreVoteDelayAfterPrimaryFailure(t *testing.T) {
	const ms = time.Millisecond
	for _, tc := range []struct {
		name                      string
		replicas, failed, clients int
		silently                  bool
		min, max                  time.Duration
	}{
		{"one of two", 2, 1, 2, false, 0, 2 * ms},
		{"one of three", 3, 1, 2, false, 0, 2 * ms},
		{"one of three without clients", 3, 1, 0, false, 0, 2 * ms},
		{"two of three", 3, 2, 2, false, 0, 2 * ms},
		{"two of three with many clients", 3, 2, 40, false, 0, 2 * ms},
		{"four of five", 5, 4, 1, false, 0, 2 * ms},
		{"one of two silently", 2, 1, 2, true, 0, 660 * ms},
		{"one of three silently", 3, 1, 2, true, 0, 660 * ms},
		{"one of two without clients", 2, 1, 0, false, 1500 * ms, 1550 * ms},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newReflected(t, tc.replicas, registerLedger, understudytest.Logger(verbose))
				defer startLoad(t, c, tc.clients, time.Hour).finish()
				time.Sleep(150 * ms)
				for i := range tc.failed {
					defer c.Kill(i)
					if tc.silently {
						c.Network().Pause(fmt.Sprint("replica", i))
						c.Link(i).Partition()
					} else {
						c.Crash(i)
					}
				}
				if took := timeToElection(c); took < tc.min || took > tc.max {
					t.Errorf("the election took %v, want %v to %v", took, tc.min, tc.max)
				}
			})
		})
	}
}

// An isolated backup that has not been evicted campaigns only after the primary's registration
// expires, if MinInSync keeps it in the in-sync set or if the primary has clients that it cannot
// reach.
func TestUnwitnessedBackupWaitsForPrimaryRegistration(t *testing.T) {
	for _, tc := range []struct{ minInSync, clients int }{{2, 0}, {1, 1}} {
		t.Run(fmt.Sprintf("%+v", tc), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 2, registerLedger, understudytest.Level(understudy.Stable),
					understudytest.ReplicaOptions(replica.WithMinInSync(tc.minInSync)), understudytest.Logger(verbose),
					hookStore(func(_ string, s *hookedStore) {
						s.remove = func(ctx context.Context, _ uint64, _ election.Member) error {
							<-ctx.Done()
							return ctx.Err()
						}
					}))
				defer startLoad(t, c, tc.clients, time.Hour).finish()
				time.Sleep(150 * time.Millisecond)
				refuseBoth(c, "replica1", "replica0")
				refuseBoth(c, "replica1", "client0")
				time.Sleep(5 * time.Second)
				if p := c.View().Primary; p.Name != "replica0" {
					t.Errorf("%v deposed a registered primary", p)
				}
				c.Kill(0)
				if took := timeToElection(c); took > 2100*time.Millisecond {
					t.Errorf("the election took %v, longer than the primary's registration lease", took)
				}
			})
		})
	}
}

// After an etcd outage the primary cannot renew its lease while a backup is unreachable. Clients
// that reach both must then report the primary as failed, so that the backup can take over.
func TestClientsWitnessExpiredPrimaryLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, registerLedger, understudytest.Logger(verbose))
		l := startLoad(t, c, 2, 50*time.Millisecond)
		time.Sleep(150 * time.Millisecond)
		c.Store().SetDown(true)
		refuseBoth(c, "replica1", "replica0")
		time.Sleep(1100 * time.Millisecond)
		c.Store().SetDown(false)
		if took := timeToElection(c); took > time.Second {
			t.Errorf("the election took %v, want at most 1s", took)
		}
		healLink(c, "replica1", "replica0")
		l.settle(allExcept(2))
	})
}

// A backup that reaches only etcd must not keep the primary from renewing an expired lease.
func TestPrimaryRenewsExpiredLeaseDespiteIsolatedBackup(t *testing.T) {
	for i, tc := range []struct {
		replicas, minInSync int
		cutOff              []string
	}{
		{2, 1, []string{"replica0", "client"}},
		{3, 2, []string{"replica0", "replica2", "client"}},
		{3, 1, []string{"replica0"}}, // replica2 vetoes replica1's campaign
	} {
		runFloor(t, fmt.Sprint(tc), tc.replicas, registerLedger, func(t *testing.T, g floorGroup) {
			epoch := g.View().Epoch
			g.Store().SetDown(true)
			time.Sleep(1100 * time.Millisecond)
			linkFaults[i].apply.between(g.Cluster, []string{"replica1"}, tc.cutOff)
			g.Store().SetDown(false)
			ctx, cancel := context.WithTimeout(t.Context(), 6*time.Second)
			defer cancel()
			if _, err := add(ctx, g.conn, "write"); err != nil || g.View().Epoch != epoch {
				t.Fatalf("write returned %v in epoch %d, want success in epoch %d", err, g.View().Epoch, epoch)
			}
			linkFault(healLink).between(g.Cluster, []string{"replica1"}, tc.cutOff)
			g.wantWrites(tc.replicas, 2)
		}, minInSync(tc.minInSync))
	}
}

// A new client that has no session yet can confirm to a backup that the primary has failed. It does
// not do so if it reaches the primary.
func TestNewClientConfirmsPrimaryFailure(t *testing.T) {
	for _, crashed := range []bool{true, false} {
		t.Run(fmt.Sprint("crashed=", crashed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newReflected(t, 2, registerLedger, understudytest.Logger(verbose))
				want := "replica0"
				limit := time.Second
				if crashed {
					want = "replica1"
					limit = 100 * time.Millisecond
					c.Crash(0)
					defer c.Kill(0)
				} else {
					resetAtBackup(c, "replica1", "replica0")
				}
				time.Sleep(30 * time.Millisecond)
				start := time.Now()
				_, err := add(t.Context(), c.Dial("client"), "write")
				if took, got := time.Since(start), c.View().Primary.Name; err != nil || took > limit || got != want {
					t.Errorf("%s returned %v after %v, want success at %s within %v", got, err, took, want, limit)
				}
			})
		})
	}
}

// The primary and its clients are partitioned from the backups, which stay in the in-sync set
// because of MinInSync. New clients must be able to start a failover, because the primary still
// reaches etcd and its registration never expires.
func TestNewClientReplacesIsolatedPrimary(t *testing.T) {
	runFloor(t, "stable", 3, registerLedger, func(t *testing.T, g floorGroup) {
		linkFault(refuseBoth).between(g.Cluster, []string{"replica0", "client"}, []string{"replica1", "replica2"})
		refuseBoth(g.Cluster, "replica0", "new")
		ctx, cancel := context.WithTimeout(t.Context(), 8*time.Second)
		defer cancel()
		if n, err := get(ctx, g.Dial("new")); n != 1 || err != nil {
			t.Errorf("read returned %d, %v, want 1", n, err)
		}
	})
}

// The primary reaches etcd and the client, so no client confirms a failure. But MinInSync forbids
// it to serve without its backups, and they can serve without it.
func TestBackupsReplacePrimaryThatIsBelowMinInSync(t *testing.T) {
	for _, fault := range linkFaults {
		runFloor(t, fault.name, 3, registerLedger, func(t *testing.T, g floorGroup) {
			backups := []string{"replica1", "replica2"}
			primary := []string{"replica0"}
			fault.apply.between(g.Cluster, backups, primary)
			if took := timeToElection(g.Cluster); took > 3*time.Second {
				t.Fatalf("the election took %v, want at most 3s", took)
			}
			time.Sleep(100 * time.Millisecond)
			g.wantCode(g.write(), codes.OK)
			linkFault(healLink).between(g.Cluster, backups, primary)
			g.wantWrites(3, 2)
		})
	}
}
