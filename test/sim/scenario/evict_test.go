package scenario

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The transaction that evicts a backup commits late, after the backup has reconnected. The backup
// must return to the in-sync set, or no replica could take over. The eviction comes from a serving
// primary or from a takeover.
func TestBackupRejoinsAfterLateEvictionCommit(t *testing.T) {
	for _, takeover := range []bool{false, true} {
		t.Run(fmt.Sprintf("takeover %v", takeover), func(t *testing.T) {
			forEachLevel(t, 2, func(t *testing.T, level understudy.Level, k int) {
				held := make(chan struct{})
				released := make(chan struct{})
				var once sync.Once
				n := 2
				if takeover {
					n = 3
				}
				c := understudytest.New(t, n, registerLedger, understudytest.Level(level),
					understudytest.Logger(verbose), hookStore(func(host string, s *hookedStore) {
						s.remove = func(ctx context.Context, epoch uint64, m election.Member) error {
							once.Do(func() {
								release := s.Election.(*memory.Client).HoldNext()
								close(held)
								go func() {
									<-released
									release()
								}()
							})
							return s.Election.RemoveInSync(ctx, epoch, m)
						}
					}))
				c.SetMinInSync(1)
				l := startLoad(t, c, 2, 5*time.Millisecond)
				time.Sleep(20 * time.Millisecond)
				first := "replica0"
				dead := []int{0}
				if takeover {
					first = "replica1"
					partition(c, "replica1", "replica2")
					c.Kill(0)
				} else {
					partition(c, "replica0", "replica1")
				}
				<-held
				time.Sleep(time.Duration(k) * 700 * time.Microsecond)
				healLink(c, first, fmt.Sprintf("replica%d", n-1))
				time.Sleep(300 * time.Millisecond)
				close(released)
				time.Sleep(200 * time.Millisecond)
				c.AwaitInSync(2)
				p := c.Primary()
				c.Kill(p)
				if takeover {
					dead = append(dead, p)
				}
				l.settle(allExcept(n, dead...))
			})
		})
	}
}

// lateStore delays what the primary learns from the store around an eviction.
type lateStore struct {
	election.Election
	isWatchLate *atomic.Bool
	onEviction  func() // runs after an eviction has committed, and before the store answers
}

func (s lateStore) RemoveInSync(ctx context.Context, epoch uint64, members ...election.Member) error {
	err := s.Election.RemoveInSync(ctx, epoch, members...)
	if err == nil {
		s.onEviction()
	}
	return err
}

func (s lateStore) Watch(ctx context.Context) <-chan election.State {
	views := make(chan election.State)
	go func() {
		defer close(views)
		for view := range s.Election.Watch(ctx) {
			if s.isWatchLate.Load() {
				select {
				case <-time.After(time.Second):
				case <-ctx.Done():
				}
			}

			select {
			case views <- view:
			case <-ctx.Done():
			}
		}
	}()
	return views
}

// Replica 0 evicts replica 2. Before the store answers, replica 1 is elected in the remaining set
// of two, so it needs no second log. Replica 2 then recovers. If replica 0 counted its copy, it
// would acknowledge writes that replica 1 never sees.
func TestDeposedPrimaryRemembersItsEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g *quorumGroup
		var isWatchLate atomic.Bool
		elected := make(chan struct{})
		elect := sync.OnceFunc(func() {
			defer close(elected)

			// Replica 1 sees a reset, and the client confirms the failure. Replica 0 sees nothing.
			g.Network().ResetEnd("replica1", "replica0")
			partition(g.Cluster, "replica0", "replica1")
			g.Network().Refuse(simnet.Link{From: "client", To: "replica0"})
			for i := 0; i < 400 && g.View().Primary.Name != "replica1"; i++ {
				time.Sleep(time.Millisecond)
			}
		})
		g = newCommitGroup(t, understudytest.WrapElection(func(host string, e election.Election) election.Election {
			if host != "replica0" {
				return e
			}
			return lateStore{e, &isWatchLate, elect}
		}))
		stock := g.DialStock("stock", []int{0})
		_, err := add(t.Context(), stock, "x")
		mustSucceed(t, err)
		time.Sleep(time.Second)

		// One late heartbeat holds up the later messages of replica 2, which causes its eviction.
		isWatchLate.Store(true)
		late := simnet.Link{From: "replica2", To: "replica0"}
		g.Network().Slow(late, 510*time.Millisecond)
		time.Sleep(100 * time.Millisecond)
		g.Network().Slow(late, 0)
		<-elected
		if view := g.View(); view.Primary.Name != "replica1" || inSync(g.Cluster, "replica2") {
			t.Fatalf("the test needs replica1 as the primary, without replica2: %+v", view)
		}

		var isAcknowledged [40]bool
		var writers sync.WaitGroup
		for i := range isAcknowledged {
			writers.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
				defer cancel()
				_, err := add(ctx, stock, fmt.Sprint(i))
				isAcknowledged[i] = err == nil
			})
			time.Sleep(10 * time.Millisecond)
		}
		writers.Wait()

		// Replica 1 starts its epoch without the log of replica 0.
		time.Sleep(2 * time.Second)
		isWatchLate.Store(false)
		healLink(g.Cluster, "replica0", "replica1")
		g.Network().Heal(simnet.Link{From: "client", To: "replica0"})
		time.Sleep(3 * time.Second)
		g.AwaitInSync(3)
		for i, wasAcknowledged := range isAcknowledged {
			n, err := add(t.Context(), g.conn, fmt.Sprint(i))
			mustSucceed(t, err)
			if wasAcknowledged && n != 2 {
				t.Errorf("the acknowledged write %d is lost", i)
			}
		}
	})
}
