package scenario

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/understudytest"
)

// primaryReads counts the reads of the store by replica0, the first primary.
type primaryReads struct{ atomic.Int64 }

func (r *primaryReads) option() understudytest.Option {
	return hookStore(func(host string, s *hookedStore) {
		if host != "replica0" {
			return
		}
		s.primary = func(ctx context.Context) (election.Member, uint64, error) {
			r.Add(1)
			return s.Election.Primary(ctx)
		}
	})
}

func TestSteadyPrimaryReadsStoreRarely(t *testing.T) {
	forEachLoad(t, func(t *testing.T, mode understudytest.Option) {
		for replicas, want := range map[int]int64{1: 240, 2: 30, 3: 30} {
			var reads primaryReads
			runDrill(t, replicas, func(t *testing.T, d drill) {
				time.Sleep(time.Second)
				before := reads.Load()
				for range 600 {
					time.Sleep(100 * time.Millisecond)
					d.wantStoreOutage(false)
				}
				if got := reads.Load() - before; got < want-1 || got > want+1 {
					t.Errorf("the primary of %d replicas read the store %d times in a minute, want %d",
						replicas, got, want)
				}
				d.wantUndisturbed(100 * time.Millisecond)
			}, reads.option(), mode)
		}
	})
}

// At any time between two routine reads, the primary reads the store before it evicts a backup, and
// that read does not delay the eviction.
func TestSteadyPrimaryEvictsOnTime(t *testing.T) {
	for name, tc := range map[string]struct {
		fail  func(*understudytest.Cluster)
		limit time.Duration
	}{
		"killed": {func(c *understudytest.Cluster) { c.Kill(2) }, 55 * time.Millisecond},
		"silent": {func(c *understudytest.Cluster) { drop(c, "replica2", "replica0") }, 505 * time.Millisecond},
	} {
		for offset := time.Duration(0); offset < 2*time.Second; offset += 310 * time.Millisecond {
			synctest.Test(t, func(t *testing.T) {
				c := newReflected(t, 3, registerLedger, understudytest.Logger(verbose))
				time.Sleep(3*time.Second + offset)
				tc.fail(c)
				time.Sleep(tc.limit)
				if got := c.View().InSync; len(got) != 2 {
					t.Errorf("%s at %v: in-sync set %v after %v, want an eviction", name, offset, got, tc.limit)
				}
				if age := c.Replica(0).Status().StoreReadAge; age > 300*time.Millisecond {
					t.Errorf("%s at %v: evicted with a read that is %v old", name, offset, age)
				}
			})
		}
	}
}

// A handover needs a recent read, and must not wait for the next routine one.
func TestSteadyPrimaryHandsOverPromptly(t *testing.T) {
	for offset := time.Duration(0); offset < 2*time.Second; offset += 310 * time.Millisecond {
		runDrill(t, 3, func(t *testing.T, d drill) {
			time.Sleep(3*time.Second + offset)
			began := time.Now()
			if err := d.Replica(0).Handover(t.Context(), "replica1"); err != nil {
				t.Fatal(err)
			}
			if took := time.Since(began); took > 200*time.Millisecond { // it may wait for a heartbeat
				t.Errorf("at %v: the handover took %v", offset, took)
			}
			d.finish()
		})
	}
}

func TestSteadyPrimaryDetectsOutage(t *testing.T) {
	for offset := time.Duration(0); offset < 2*time.Second; offset += 310 * time.Millisecond {
		runDrill(t, 3, func(t *testing.T, d drill) {
			time.Sleep(3*time.Second + offset)
			d.Store().SetDown(true)
			time.Sleep(3200 * time.Millisecond) // includes the heartbeat that notifies the backups
			d.wantStoreOutage(true)
			d.Store().SetDown(false)
			d.wantUndisturbed(100 * time.Millisecond)
		})
	}
}
