package scenario

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/understudytest"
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
