package scenario

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// undelayed is the longest time that a call may take without waiting for a slow backup.
const undelayed = 10 * time.Millisecond

// withQuorumCommit gives a cluster synced journals and quorum commit.
func withQuorumCommit(c *understudytest.Cluster) {
	understudytest.Journals(journal.Sync)(c)
	understudytest.ReplicaOptions(replica.WithQuorumCommit())(c)
}

// selectedQuorumCommit returns withQuorumCommit if the environment asks for it and level allows it.
func selectedQuorumCommit(level understudy.Level) understudytest.Option {
	if level == understudy.Stable && os.Getenv("UNDERSTUDY_QUORUM_COMMIT") != "" {
		return withQuorumCommit
	}
	return func(*understudytest.Cluster) {}
}

// newCommitGroup returns a group with quorum commit that accepts stock clients.
func newCommitGroup(t *testing.T, opts ...understudytest.Option) *quorumGroup {
	return newQuorumGroup(t, append(opts, understudytest.ReplicaOptions(replica.WithQuorumCommit(),
		replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))...)
}

// moveAway adds a delay to each direction of every link of replica i.
func moveAway(c *understudytest.Cluster, i int, delay time.Duration) {
	for _, other := range []string{"replica0", "replica1", "replica2", "client", "client0"} {
		if other != hostOf(i) {
			c.Network().Slow(simnet.Link{From: hostOf(i), To: other}, delay)
			c.Network().Slow(simnet.Link{From: other, To: hostOf(i)}, delay)
		}
	}
}

func (g *quorumGroup) wantPromptCalls() {
	g.t.Helper()
	began := time.Now()
	g.write()
	if n, err := get(g.t.Context(), g.conn); n != g.accepted || err != nil {
		g.t.Fatalf("get() = %d, %v; want %d", n, err, g.accepted)
	}
	if took := time.Since(began); took > undelayed {
		g.t.Fatalf("a write and a read took %v", took)
	}
}

func setQuorumCommit(t *testing.T, c *understudytest.Cluster, on bool) error {
	req := &pb.HandoverRequest{Group: c.Group(), QuorumCommit: &on}
	_, err := adminOf(t, c, c.Primary()).Handover(t.Context(), req)
	return err
}

func TestQuorumCommitSkipsAStalledBackup(t *testing.T) {
	for name, load := range map[string][2]int{"idle": {0, 0}, "multiplexed": {1e4, 1}, "collecting": {1e4, 64}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newCommitGroup(t, understudytest.Load(func() (int, int) { return load[0], load[1] }))
				before := g.View()
				conns := []*grpc.ClientConn{g.conn, g.DialStock("a", []int{0}), g.DialStock("b", []int{1})}
				for _, conn := range conns {
					g.conn = conn
					g.write() // opens the forwarding session
					time.Sleep(time.Second)

					g.Network().Pause("replica2")
					for range 10 {
						g.wantPromptCalls()
						time.Sleep(30 * time.Millisecond)
					}
					g.Network().Resume("replica2")
				}

				if after := g.View(); after.InSyncRevision != before.InSyncRevision || after.Epoch != before.Epoch {
					t.Errorf("a backup that keeps up changed the group: %+v", after)
				}
			})
		})
	}
}

func TestQuorumCommitCoversStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerRoom, withQuorumCommit)
		stream := startChat(t, c)
		moveAway(c, 2, 150*time.Millisecond)

		for range 300 {
			began := time.Now()
			if err := testservice.Send(stream, strings.Repeat("b", 1000)); err != nil {
				t.Fatal(err)
			}
			if _, err := testservice.Receive(stream); err != nil || time.Since(began) > undelayed {
				t.Fatalf("Receive() returned %v after %v", err, time.Since(began))
			}
		}
		moveAway(c, 2, 0)
		time.Sleep(time.Second)
	})
}

// callingCounter performs a side effect and a nested call in each write.
type callingCounter struct {
	counter
	callee *grpc.ClientConn
}

func (c *callingCounter) add(ctx context.Context, name string) (int64, error) {
	_, err := understudy.SideEffect(ctx, "notify", func(context.Context) ([]byte, error) { return nil, nil })
	if err != nil {
		return 0, err
	}
	return add(ctx, c.callee, name)
}

func TestQuorumCommitCoversSideEffectsAndNestedCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		called := understudytest.New(t, 3, registerCounter, withQuorumCommit, understudytest.Name("called"))
		callee := called.Dial("client")
		c := understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			service := &callingCounter{callee: callee}
			s.RegisterService(&counterDesc, service)
			return service
		}, withQuorumCommit)
		g := &quorumGroup{Cluster: c, t: t, conn: c.Dial("client")}
		g.write()

		moveAway(c, 2, 50*time.Millisecond)
		moveAway(called, 2, 50*time.Millisecond)
		for range 20 {
			if took := g.write(); took > 2*undelayed {
				t.Fatalf("a write took %v", took)
			}
			time.Sleep(30 * time.Millisecond)
		}
		time.Sleep(time.Second)
	})
}

func TestQuorumCommitSkipsOnlyOneBackupAboveTheFloor(t *testing.T) {
	for _, tc := range []struct {
		replicas, floor, slow int
		waits                 bool
	}{{5, 2, 1, false}, {5, 2, 2, true}, {3, 2, 2, true}, {3, 3, 1, true}, {2, 2, 1, true}} {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.New(t, tc.replicas, registerCounter, withQuorumCommit, minInSync(tc.floor),
				understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))
			g := &quorumGroup{Cluster: c, t: t, conn: c.DialStock("stock", []int{0})}
			g.write()
			for i := range tc.slow {
				moveAway(c, 1+i, 20*time.Millisecond)
			}

			if took := g.write(); (took > undelayed) != tc.waits {
				t.Errorf("%+v: a write took %v", tc, took)
			}
			time.Sleep(time.Second)

			began := time.Now()
			if _, err := get(t.Context(), g.conn); err != nil || (time.Since(began) > undelayed) != tc.waits {
				t.Errorf("%+v: a read returned %v after %v", tc, err, time.Since(began))
			}
			time.Sleep(time.Second)
		})
	}
}

// Checkpoints, proofs, the archive, moves and settlement all follow the stable point.
func TestQuorumCommitLeavesTheStablePointAndNewSessionsWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newCommitGroup(t)
		stable := g.Replica(0).Status().Stable
		g.Network().Pause("replica2")

		newcomer := g.Dial("newcomer")
		done := make(chan error, 1)
		go func() {
			_, err := get(t.Context(), newcomer)
			done <- err
		}()
		time.Sleep(100 * time.Millisecond)
		g.wantPromptCalls()
		time.Sleep(200 * time.Millisecond)

		for i := range 2 {
			if s := g.Replica(i).Status(); s.Stable != stable {
				t.Errorf("replica %d has the stable point %d, want %d", i, s.Stable, stable)
			}
		}
		if len(done) > 0 {
			t.Error("a session has opened although a member does not know it")
		}
		g.Network().Resume("replica2")
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// A takeover by replica 2 would not wait for the client, so the lease does not protect its reads.
func TestQuorumCommitOrdersTheReadsOfADetachedSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newCommitGroup(t)
		g.Network().Refuse(simnet.Link{From: "client", To: "replica2"})
		awaitStatus(t, g.Cluster, 0, 5*time.Second, func(s replica.Status) bool { return s.Detached > 0 })

		before := g.Replica(0).Status().Ordered
		g.Network().Pause("replica2")
		g.wantPromptCalls()
		g.Network().Resume("replica2")
		if entries := g.Replica(0).Status().Ordered - before; entries != 2 {
			t.Errorf("a write and a read have %d entries, want 2", entries)
		}
	})
}

func TestQuorumCommitNeedsEveryEchoWithoutTheStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newCommitGroup(t)
		g.Store().SetDown(true)
		g.Network().Pause("replica2")
		time.Sleep(2 * time.Second)

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := get(ctx, g.conn); err == nil {
			t.Error("the primary has renewed its lease with the echo of one backup")
		}
		g.Store().SetDown(false)
		g.Network().Resume("replica2")
		g.wantRecovered(3)
	})
}

func TestQuorumCommitEvictsABackupThatKeepsFallingBehind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newCommitGroup(t)
		link := simnet.Link{From: "replica0", To: "replica2"}
		g.conn = g.DialStock("stock", []int{0})
		for i := range 300 {
			g.Network().Slow(link, min(time.Duration(i)*50*time.Millisecond, 3*time.Second))
			if took := g.write(); took > undelayed {
				t.Fatalf("write %d took %v", i, took)
			}
			if i > 150 && len(g.View().InSync) != 2 {
				t.Fatalf("at write %d, the in-sync set is %v", i, g.View().InSync)
			}
			time.Sleep(100 * time.Millisecond)
		}

		g.Network().Slow(link, 0)
		time.Sleep(30 * time.Second)
		g.wantRecovered(3)
	})
}

func TestQuorumCommitChangesUnderLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Journals(journal.Sync))
		d := drill{c, startLoad(t, c, 2, 20*time.Millisecond), c.View()}
		moveAway(c, 2, 30*time.Millisecond)

		for _, on := range []bool{true, false, true} {
			time.Sleep(time.Second)
			if err := setQuorumCommit(t, c, on); err != nil {
				t.Fatal(err)
			}
			time.Sleep(2 * time.Second) // a primary compares the durabilities once a second
			if s := c.Replica(c.Primary()).Status(); s.QuorumCommit != on || s.Name == "replica2" {
				t.Errorf("the primary %s has quorum commit %v, want a near one with %v", s.Name, s.QuorumCommit, on)
			}
		}

		d.before.Epoch = c.View().Epoch
		d.wantUndisturbed(time.Second)
	})
}

func TestQuorumCommitIsRefusedWithTheReason(t *testing.T) {
	synced := understudytest.Journals(journal.Sync)
	for reason, opts := range map[string][]understudytest.Option{
		"level Stable": {synced, understudytest.Level(understudy.Direct)},
		"disk.Sync":    {understudytest.Journals(journal.Async)},
		"at least 2":   {synced, minInSync(1)},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.New(t, 3, registerCounter, opts...)
			if err := setQuorumCommit(t, c, true); !strings.Contains(fmt.Sprint(err), reason) {
				t.Errorf("got %v, want an error with %q", err, reason)
			}
		})
	}
}

// The replicas' options have the opposite of the group's setting.
func TestQuorumCommitSurvivesAReplacement(t *testing.T) {
	for on, option := range map[bool]understudytest.Option{
		true: understudytest.Journals(journal.Sync), false: withQuorumCommit,
	} {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.New(t, 3, registerCounter, option)
			if err := setQuorumCommit(t, c, on); err != nil {
				t.Fatal(err)
			}

			c.PowerCut(0, 1, 2)
			c.LoseDisk(0)
			if err := c.ReplaceGroup(0, c.View().Group.ID); err != nil {
				t.Fatal(err)
			}
			if got := c.View().Group.HasQuorumCommit(); got != on {
				t.Errorf("the new group has quorum commit %v, want %v", got, on)
			}
		})
	}
}

func TestStatusNamesTheBackupThatDelaysCalls(t *testing.T) {
	const ms = time.Millisecond
	for _, tc := range []struct {
		on            bool
		near, far     time.Duration // the distances of replicas 1 and 2
		stall, period time.Duration // of replica 2
		want          []string
	}{
		{near: ms, far: 2 * ms},
		{far: 5 * ms, want: []string{"replica2"}},
		{stall: 50 * ms, period: 100 * ms, want: []string{"replica2"}},
		{stall: 350 * ms, period: 2000 * ms, want: []string{"replica2"}},
		{on: true, far: 80 * ms},
		{on: true, near: 10 * ms, far: 30 * ms, want: []string{"replica1"}},
	} {
		synctest.Test(t, func(t *testing.T) {
			option := understudytest.Journals(journal.Sync)
			if tc.on {
				option = withQuorumCommit
			}
			c := understudytest.New(t, 3, registerLedger, option)
			d := drill{c, startLoad(t, c, 1, 20*ms), c.View()}
			moveAway(c, 1, tc.near)
			moveAway(c, 2, tc.far)
			time.Sleep(4 * time.Second)
			for began := time.Now(); tc.stall > 0 && time.Since(began) < 4*time.Second; {
				c.Network().Pause("replica2")
				time.Sleep(tc.stall)
				c.Network().Resume("replica2")
				time.Sleep(tc.period - tc.stall)
			}

			s := c.Replica(0).Status()
			var named []string
			for _, b := range s.Backups {
				if b.DelaysCalls {
					named = append(named, b.Name)
				}
			}
			if !slices.Equal(named, tc.want) || len(s.Slow) > 0 || s.Backups[1].AckLag < 2*tc.far {
				t.Errorf("%+v: Backups = %v, Slow = %v", tc, s.Backups, s.Slow)
			}
			d.wantUndisturbed(time.Second)
		})
	}
}
