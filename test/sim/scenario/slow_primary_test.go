package scenario

import (
	"context"
	"crypto/tls"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// verdictTimeout is the time within which the backups must have found a slow primary.
const verdictTimeout = 30 * time.Second

// A slowGroup is a group under a light load, whose replicas a test slows down.
type slowGroup struct {
	*understudytest.Cluster
	*load
	hosts []string // of the replicas
}

func runSlowGroup(t *testing.T, replicas int, f func(*testing.T, *slowGroup), opts ...understudytest.Option) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, replicas, registerLedger, append(opts, understudytest.Logger(verbose))...)
		g := loadSlowGroup(t, c, replicas)
		f(t, g)
		g.wantNoFailedCall()
	})
}

func loadSlowGroup(t *testing.T, c *understudytest.Cluster, replicas int) *slowGroup {
	g := &slowGroup{Cluster: c, load: startLoad(t, c, 1, 200*time.Millisecond)}
	for i := range replicas {
		g.hosts = append(g.hosts, fmt.Sprint("replica", i))
	}
	time.Sleep(time.Second)
	return g
}

// wantNoFailedCall ends the load, and compares its calls with the replicas that execute them.
func (g *slowGroup) wantNoFailedCall() {
	g.finish()
	time.Sleep(2 * time.Second)

	var executing []int
	for i := range g.hosts {
		if g.Replica(i).Status().Passive == nil {
			executing = append(executing, i)
		}
	}
	g.check(executing)
}

// distance adds a delay to each direction of the links between the replicas and all other hosts.
func (g *slowGroup) distance(delay time.Duration, replicas ...int) {
	for _, i := range replicas {
		for _, other := range append([]string{"client0", "operator"}, g.hosts...) {
			if other != g.hosts[i] {
				g.Network().Slow(simnet.Link{From: g.hosts[i], To: other}, delay)
				g.Network().Slow(simnet.Link{From: other, To: g.hosts[i]}, delay)
			}
		}
	}
}

// stall pauses the replicas for a part of each period, at different times, until the test ends.
func (g *slowGroup) stall(stall, period time.Duration, replicas ...int) {
	for k, i := range replicas {
		g.wg.Go(func() {
			time.Sleep(time.Duration(k) * period / 3)
			for g.sleep(period - stall) {
				g.Network().Pause(g.hosts[i])
				time.Sleep(stall)
				g.Network().Resume(g.hosts[i])
			}
		})
	}
}

// sleep returns false as soon as the load has finished, and otherwise true after d.
func (g *slowGroup) sleep(d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-g.stop:
		return false
	}
}

// slowHandovers returns the replicas that have handed over because they were slow, in order.
func (g *slowGroup) slowHandovers() (from []string) {
	for _, e := range g.Replica(g.Primary()).Status().Events {
		if e.Kind == replica.EventHandover && strings.HasPrefix(e.Reason, "the primary was slow") {
			from = append(from, e.From)
		}
	}
	return from
}

// wantPromptFor checks that the calls of the next period wait for no slow replica.
func (g *slowGroup) wantPromptFor(period time.Duration) {
	g.t.Helper()
	since := time.Since(fakeStart)
	time.Sleep(period)

	g.mu.Lock()
	defer g.mu.Unlock()
	var calls int
	for _, c := range g.calls {
		if c.began < since {
			continue
		}
		calls++
		if took := c.end - c.began; took > 5*time.Millisecond {
			g.t.Errorf("%s took %v", c.name, took)
		}
	}
	if calls == 0 {
		g.t.Error("no call has returned")
	}
}

// wantBlamed checks that the status names the primary as slow, and no backup.
func (g *slowGroup) wantBlamed(primary int) {
	g.t.Helper()
	s := g.Replica(primary).Status()
	namesPrimary := len(s.Slow) == 1 && s.Slow[0].Name == s.Name && s.Slow[0].Cause == "network"
	blamesBackup := slices.ContainsFunc(s.Backups, func(b replica.BackupStatus) bool { return b.DelaysCalls })
	if s.Role != replica.RolePrimary || !namesPrimary || blamesBackup {
		g.t.Errorf("%s is %s; Slow = %v, Backups = %v", s.Name, s.Role, s.Slow, s.Backups)
	}
}

var primaryFaults = map[string]func(*slowGroup){
	"5 ms away":         func(g *slowGroup) { g.distance(5*time.Millisecond, 0) },
	"30 ms away":        func(g *slowGroup) { g.distance(30*time.Millisecond, 0) },
	"200 ms away":       func(g *slowGroup) { g.distance(200*time.Millisecond, 0) },
	"50 ms of 100":      func(g *slowGroup) { g.stall(50*time.Millisecond, 100*time.Millisecond, 0) },
	"400 ms of 2000 ms": func(g *slowGroup) { g.stall(400*time.Millisecond, 2*time.Second, 0) },
}

func TestStatusNamesSlowPrimary(t *testing.T) {
	for name, fault := range primaryFaults {
		t.Run(name, func(t *testing.T) {
			runSlowGroup(t, 3, func(t *testing.T, g *slowGroup) {
				fault(g)
				time.Sleep(verdictTimeout)
				for range 10 {
					g.wantBlamed(0)
					time.Sleep(3 * time.Second)
				}
			})
		})
	}
}

func TestVerdictEndsWithTheFault(t *testing.T) {
	runSlowGroup(t, 3, func(t *testing.T, g *slowGroup) {
		g.distance(30*time.Millisecond, 0)
		time.Sleep(verdictTimeout)
		g.wantBlamed(0)

		g.distance(0, 0)
		time.Sleep(verdictTimeout)
		if slow := g.Replica(0).Status().Slow; len(slow) > 0 {
			t.Errorf("Slow = %v after the fault", slow)
		}
	})
}

func TestIdleGroupRacesOnlyIfEveryBackupSeemsSlow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLedger)
		g := &slowGroup{Cluster: c, load: &load{t: t}, hosts: []string{"replica0", "replica1", "replica2"}}
		conn := c.Dial("client0")
		g.call(conn, "the last call")
		time.Sleep(18 * time.Second)

		c.Network().OnWrite(func(l simnet.Link, _ int) bool {
			if l.From == "replica1" && l.To == "replica2" {
				t.Error("the backups of an idle group exchange messages")
			}
			return false
		})
		time.Sleep(10 * time.Second)
		c.Network().OnWrite(nil)

		g.distance(75*time.Millisecond, 0)
		time.Sleep(verdictTimeout)
		g.wantBlamed(0)
	})
}

func TestSlowPrimaryHandsOver(t *testing.T) {
	for name, fault := range primaryFaults {
		for _, replicas := range []int{3, 5} {
			t.Run(fmt.Sprint(name, " of ", replicas), func(t *testing.T) {
				runSlowGroup(t, replicas, func(t *testing.T, g *slowGroup) {
					fault(g)
					time.Sleep(verdictTimeout)
					g.wantPromptFor(20 * time.Second)

					if from := g.slowHandovers(); !slices.Equal(from, []string{"replica0"}) {
						t.Errorf("slow handovers from %v, want one from replica0", from)
					}
				}, withQuorumCommit)
			})
		}
	}
}

func TestSlowBackupAmongFourDoesNotHideSlowPrimary(t *testing.T) {
	for slow := 1; slow < 5; slow++ {
		runSlowGroup(t, 5, func(t *testing.T, g *slowGroup) {
			g.distance(30*time.Millisecond, slow)
			g.stall(50*time.Millisecond, 100*time.Millisecond, 0)
			time.Sleep(2 * verdictTimeout)

			if from := g.slowHandovers(); len(from) != 1 || g.Primary() == slow {
				t.Errorf("replica %d is slow: slow handovers from %v to replica %d", slow, from, g.Primary())
			}
		}, withQuorumCommit)
	}
}

func TestNoHandoverUnlessOnlyThePrimaryIsSlow(t *testing.T) {
	const ms = time.Millisecond
	for name, fault := range map[string]func(*slowGroup, *fakedisk.Disk){
		"the primary stalls once": func(g *slowGroup, _ *fakedisk.Disk) {
			g.Network().Pause("replica0")
			time.Sleep(400 * ms)
			g.Network().Resume("replica0")
		},
		"its disk is slow":      func(_ *slowGroup, disk *fakedisk.Disk) { disk.SetLatency(50 * ms) },
		"all are distant":       func(g *slowGroup, _ *fakedisk.Disk) { g.distance(30*ms, 0, 1, 2) },
		"both backups stall":    func(g *slowGroup, _ *fakedisk.Disk) { g.stall(50*ms, 100*ms, 1, 2) },
		"all stall":             func(g *slowGroup, _ *fakedisk.Disk) { g.stall(50*ms, 100*ms, 0, 1, 2) },
		"one backup is distant": func(g *slowGroup, _ *fakedisk.Disk) { g.distance(30*ms, 2) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				disk := fakedisk.New(journal.Sync, 0)
				t.Cleanup(disk.Crash)
				c := understudytest.New(t, 3, registerLedger, withQuorumCommit,
					onReplicas(replica.WithJournal(disk.Open()), "replica0"))
				g := loadSlowGroup(t, c, 3)
				g.setPause(time.Second)
				before := g.View().Epoch

				fault(g, disk)
				time.Sleep(10 * time.Minute)
				if g.View().Epoch != before {
					t.Errorf("the primary has changed: %+v", g.Replica(g.Primary()).Status().Events)
				}
				g.wantNoFailedCall()
			})
		})
	}
}

// The delay follows the role, as it does if the primary is slow only because it has the most work.
func TestRoleDoesNotCircle(t *testing.T) {
	// With the longest failure timeout, the wait after a failed handover outlasts a cooldown.
	for failureTimeout, period := range map[time.Duration]time.Duration{
		500 * time.Millisecond: 25 * time.Minute,
		30 * time.Second:       35 * time.Minute,
	} {
		t.Run(failureTimeout.String(), func(t *testing.T) {
			t.Parallel()
			runSlowGroup(t, 3, func(t *testing.T, g *slowGroup) {
				g.setPause(5 * time.Second)
				for range period / time.Second {
					g.distance(0, 0, 1, 2)
					g.distance(10*time.Millisecond, g.Primary())
					time.Sleep(time.Second)
				}

				from := g.slowHandovers()
				if len(from) == 0 || len(from) > 3 {
					t.Errorf("slow handovers from %v, want at most one from each replica", from)
				}
				g.wantBlamed(g.Primary())
				if w := g.Replica(g.Primary()).Status().LastWarning.Text; !strings.Contains(w, "did not help") {
					t.Errorf("LastWarning = %q", w)
				}
			}, withQuorumCommit, understudytest.ReplicaOptions(replica.WithFailureTimeout(failureTimeout)))
		})
	}
}

func TestNextSlowPrimaryHandsOverToo(t *testing.T) {
	runSlowGroup(t, 3, func(t *testing.T, g *slowGroup) {
		g.distance(30*time.Millisecond, 0)
		time.Sleep(verdictTimeout)

		second := g.Primary()
		g.distance(0, 0)
		g.distance(30*time.Millisecond, second)
		time.Sleep(verdictTimeout)
		g.wantPromptFor(5 * time.Second)

		if from := g.slowHandovers(); !slices.Equal(from, []string{"replica0", g.hosts[second]}) {
			t.Errorf("slow handovers from %v", from)
		}
	}, withQuorumCommit)
}

// The cooldown of the first primary would keep the role on it for as long as it is slow.
func TestRoleDoesNotReturnToASlowPredecessor(t *testing.T) {
	runSlowGroup(t, 3, func(t *testing.T, g *slowGroup) {
		g.distance(5*time.Millisecond, 0)
		time.Sleep(verdictTimeout)

		second := g.Primary()
		g.distance(40*time.Millisecond, second)
		time.Sleep(verdictTimeout)

		g.distance(0, second)
		g.distance(5*time.Millisecond, 0)
		time.Sleep(verdictTimeout)
		g.wantPromptFor(5 * time.Second)
	}, withQuorumCommit)
}

func TestSlowPrimaryHandsOverAgainAfterAnOperator(t *testing.T) {
	runSlowGroup(t, 3, func(t *testing.T, g *slowGroup) {
		g.distance(30*time.Millisecond, 0)
		time.Sleep(verdictTimeout)
		if err := g.Replica(g.Primary()).Handover(t.Context(), "replica0"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(verdictTimeout)

		if from := g.slowHandovers(); !slices.Equal(from, []string{"replica0", "replica0"}) {
			t.Errorf("slow handovers from %v", from)
		}
	}, withQuorumCommit)
}

func TestFailedSlowHandoverIsNotTheReasonForALaterOne(t *testing.T) {
	runSlowGroup(t, 3, func(t *testing.T, g *slowGroup) {
		// The handover fails, because the client reaches no successor.
		links := []simnet.Link{{From: "client0", To: "replica1"}, {From: "client0", To: "replica2"}}
		for _, l := range links {
			g.Network().Refuse(l)
		}
		g.distance(5*time.Millisecond, 0)
		time.Sleep(10 * time.Second)
		g.wantBlamed(0)

		g.distance(0, 0)
		for _, l := range links {
			g.Network().Heal(l)
		}
		g.setPause(time.Hour) // the group is about to refuse writes
		time.Sleep(time.Minute)

		g.Stop(2)
		time.Sleep(time.Second)
		g.Stop(0)
		g.Start(0)
		g.Start(2)
		g.AwaitInSync(3)

		if from := g.slowHandovers(); len(from) > 0 {
			t.Errorf("slow handovers from %v, want none", from)
		}
	}, withQuorumCommit)
}

func TestRepairedSlowPrimaryDoesNotLengthenItsSuccessorsStop(t *testing.T) {
	runSlowGroup(t, 3, func(t *testing.T, g *slowGroup) {
		g.distance(200*time.Millisecond, 0)
		time.Sleep(verdictTimeout)
		g.distance(0, 0)
		g.setPause(time.Hour) // the group is about to refuse writes
		time.Sleep(5 * time.Second)

		// The stopping primary waits for its ping of the hung backup to time out.
		successor := g.Primary()
		g.Network().Pause("replica0")
		began := time.Now()
		g.Stop(successor)
		if took := time.Since(began); took > time.Second {
			t.Errorf("the stop took %v", took)
		}

		g.Network().Resume("replica0")
		g.Start(successor)
		g.AwaitInSync(3)
	}, withQuorumCommit)
}

func onReplicas(opt replica.Option, hosts ...string) understudytest.Option {
	return understudytest.EachReplica(func(host string) []replica.Option {
		if slices.Contains(hosts, host) {
			return []replica.Option{opt}
		}
		return nil
	})
}

func TestSuccessorOfSlowPrimary(t *testing.T) {
	for name, tc := range map[string]struct {
		option understudytest.Option
		want   []int
	}{
		"one is marked":    {onReplicas(replica.WithNeverPrimary(), "replica1"), []int{2}},
		"both are marked":  {onReplicas(replica.WithNeverPrimary(), "replica1", "replica2"), []int{0}},
		"one is passive":   {onReplicas(replica.WithPassive(replica.Warm), "replica1"), []int{2}},
		"both are passive": {onReplicas(replica.WithPassive(replica.Cold), "replica1", "replica2"), []int{1, 2}},
		"all are required": {understudytest.ReplicaOptions(replica.WithMinInSync(3)), []int{0}},
	} {
		t.Run(name, func(t *testing.T) {
			runSlowGroup(t, 3, func(t *testing.T, g *slowGroup) {
				g.distance(5*time.Millisecond, 0)
				time.Sleep(verdictTimeout)

				primary := g.Primary()
				if !slices.Contains(tc.want, primary) {
					t.Errorf("replica %d is the primary, want one of %v", primary, tc.want)
				}
				if primary == 0 {
					g.wantBlamed(0)
				}
			}, withQuorumCommit, tc.option)
		})
	}
}

// selfSignedTLS returns credentials whose handshake has the round trips of TLS 1.3.
func selfSignedTLS() credentials.TransportCredentials {
	template := testcert.Template("replica", "replica0", "replica1", "replica2")
	template.NotBefore = fakeStart
	cert := testcert.SelfSigned(template)
	return credentials.NewTLS(&tls.Config{
		Certificates: []tls.Certificate{cert.TLS}, RootCAs: cert.Pool(), MinVersion: tls.VersionTLS13,
	})
}

// The first primary has never connected to its backups, so its pings need a handshake too.
func TestHandoverWithRoundTripsOf400ms(t *testing.T) {
	for _, creds := range []credentials.TransportCredentials{insecure.NewCredentials(), selfSignedTLS()} {
		synctest.Test(t, func(t *testing.T) {
			var c *understudytest.Cluster
			c = understudytest.New(t, 0, registerLedger, understudytest.Logger(verbose),
				understudytest.EachReplica(func(host string) []replica.Option {
					lis, _ := c.Network().Listen(host) // the host is alive
					return []replica.Option{replica.WithPeerListener(lis, creds, creds)}
				}))
			for n := 1; n <= 3; n++ {
				c.Start(c.AddReplica())
				c.AwaitInSync(n)
			}
			g := loadSlowGroup(t, c, 3)
			g.distance(200*time.Millisecond, 0)
			c.Store().SetLatency(200 * time.Millisecond) // for all replicas, which is worse than the fault
			time.Sleep(10 * time.Second)

			r, _ := c.View().Replica("replica0")
			conn, err := grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithTransportCredentials(creds),
				grpc.WithContextDialer(c.Network().Dialer("operator")))
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()

			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second) // as understudyctl does
			defer cancel()
			_, err = pb.NewAdminClient(conn).Handover(ctx, &pb.HandoverRequest{Group: c.Group()})
			if err != nil || c.Primary() == 0 {
				t.Errorf("%s: got %v, and the primary %d", creds.Info().SecurityProtocol, err, c.Primary())
			}
			g.wantNoFailedCall()
		})
	}
}

// runDistantLayout runs the layout of docs/operations/availability.md, where replica 2 is distant.
func runDistantLayout(t *testing.T, isMarked bool, f func(*testing.T, *slowGroup)) {
	opts := []understudytest.Option{withQuorumCommit}
	if isMarked {
		opts = append(opts, onReplicas(replica.WithNeverPrimary(), "replica2"))
	}
	runSlowGroup(t, 3, func(t *testing.T, g *slowGroup) {
		g.distance(30*time.Millisecond, 2)
		time.Sleep(time.Second)
		f(t, g)
	}, opts...)
}

func TestRoleReturnsFromTheDistantReplica(t *testing.T) {
	for _, isMarked := range []bool{false, true} {
		for lost := range 2 {
			t.Run(fmt.Sprint("marked ", isMarked, " lost ", lost), func(t *testing.T) {
				runDistantLayout(t, isMarked, func(t *testing.T, g *slowGroup) {
					g.Kill(lost)
					time.Sleep(time.Minute)
					t.Logf("replica %d is the primary without replica %d", g.Primary(), lost)
					if isMarked && g.Primary() == 2 {
						t.Error("the marked replica is the primary")
					}

					g.Start(lost)
					g.AwaitInSync(3)
					time.Sleep(verdictTimeout)
					g.wantPromptFor(5 * time.Second)
				})
			})
		}
	}
}

// One backup alone gives no verdict, which is why availability.md keeps the never-primary mark.
func TestDistantPrimaryStaysWhileANearReplicaIsDown(t *testing.T) {
	runDistantLayout(t, false, func(t *testing.T, g *slowGroup) {
		if err := g.Replica(0).Handover(t.Context(), "replica2"); err != nil {
			t.Fatal(err)
		}
		g.Kill(0)
		time.Sleep(2 * time.Minute)
		if g.Primary() != 2 {
			t.Errorf("replica %d is the primary", g.Primary())
		}

		g.Start(0)
		g.AwaitInSync(3)
		time.Sleep(verdictTimeout)
		g.wantPromptFor(5 * time.Second)
	})
}

func TestDistantBackupHidesSlowPrimary(t *testing.T) {
	runDistantLayout(t, true, func(t *testing.T, g *slowGroup) {
		g.stall(50*time.Millisecond, 100*time.Millisecond, 0)
		time.Sleep(2 * verdictTimeout)
		if g.Primary() != 0 {
			t.Error("the role has moved, so availability.md states a limit that is gone")
		}
	})
}

func TestRoleIsNearAfterTwoRollingRestarts(t *testing.T) {
	for _, order := range [][]int{{0, 1, 2}, {2, 0, 1}, {1, 2, 0}} {
		t.Run(fmt.Sprint(order), func(t *testing.T) {
			t.Parallel()
			runDistantLayout(t, false, func(t *testing.T, g *slowGroup) {
				for _, i := range slices.Concat(order, order) {
					// Take the worst case, in which the distant replica succeeds the one that
					// stops.
					if i == g.Primary() && i != 2 {
						if err := g.Replica(i).Handover(t.Context(), "replica2"); err != nil {
							t.Fatal(err)
						}
					}
					g.Stop(i)
					g.Start(i)
					g.AwaitInSync(3)

					time.Sleep(verdictTimeout)
					g.wantPromptFor(5 * time.Second)
				}
			})
		})
	}
}

// TestCostsOfQuorumCommit checks the costs that "Quorum commit" in availability.md states.
func TestCostsOfQuorumCommit(t *testing.T) {
	const never = time.Minute
	for name, tc := range map[string]struct {
		option          understudytest.Option
		losesDisks      bool
		atLeast, atMost time.Duration
	}{
		"off, disks lost": {understudytest.Journals(journal.Sync), true, 0, time.Second},
		"on, disks lost":  {withQuorumCommit, true, never, 2 * never},
		"off, disks kept": {understudytest.Journals(journal.Sync), false, 0, time.Second},
		"on, disks kept":  {withQuorumCommit, false, 9 * time.Second, 11 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerLedger, tc.option)
				conn := c.Dial("client0")
				if _, err := add(t.Context(), conn, "before"); err != nil {
					t.Fatal(err)
				}

				c.PowerCut(0, 1)
				if tc.losesDisks {
					c.LoseDisk(0)
					c.LoseDisk(1)
				}
				c.Start(0)

				began := time.Now()
				for k := 0; time.Since(began) < never; k++ {
					if _, err := add(t.Context(), conn, fmt.Sprint("after ", k)); err == nil {
						break
					}
					time.Sleep(10 * time.Millisecond)
				}
				if took := time.Since(began); took < tc.atLeast || took > tc.atMost {
					t.Errorf("writes have resumed after %v, want %v to %v", took, tc.atLeast, tc.atMost)
				}
			})
		})
	}
}
