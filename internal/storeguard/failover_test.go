package storeguard_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/storeguard"
)

// A candidate is the backup b of a group whose primary is a. It has just read the record.
type candidate struct {
	election.Election
	t     *testing.T
	store *memory.Store
	guard *storeguard.Store
	self  election.Registration
	seen  election.State

	reads      int    // since seen
	afterWrite func() // runs before the response to a write arrives
	noCursors  bool   // behave like an Election that does not come from election.New
}

func withCandidate(t *testing.T, test func(c *candidate)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c := &candidate{t: t, store: memory.NewStore(), afterWrite: func() {}}
		c.Election, _ = group(t, c.store)
		c.guard = storeguard.New(c)

		var err error
		c.self, err = c.Register(t.Context(), election.Replica{Member: member("b"), Addr: "b:1"}, election.Member{})
		c.check(err)
		c.seen, err = c.guard.Read(t.Context())
		c.check(err)
		c.reads = 0
		test(c)
	})
}

func (c *candidate) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *candidate) Read(ctx context.Context) (election.State, error) {
	c.reads++
	return c.Election.Read(ctx)
}

func (c *candidate) Elect(ctx context.Context, self election.Registration, seen uint64, keep bool) (uint64, error) {
	defer c.afterWrite()
	if c.noCursors {
		ctx = c.t.Context()
	}
	return c.Election.Elect(ctx, self, seen, keep)
}

func (c *candidate) RemoveInSync(ctx context.Context, epoch uint64, members ...election.Member) error {
	defer c.afterWrite()
	return c.Election.RemoveInSync(ctx, epoch, members...)
}

func (c *candidate) elect() election.State {
	c.t.Helper()
	elected, err := c.guard.ElectWithResult(c.t.Context(), c.self, c.seen.Epoch, true)
	c.check(err)
	return elected
}

func (c *candidate) evict() error {
	return c.guard.RemoveInSync(c.t.Context(), c.store.State("g").Epoch, member("a"))
}

// learnOfLostChange reports a change of the in-sync set that the store lacks, as a peer would.
func (c *candidate) learnOfLostChange() {
	c.guard.Learn(storeguard.Version{Group: c.seen.Group.ID, InSyncRevision: c.seen.Revision + 100})
}

// writeOtherGroup raises the store's revision without changing the record.
func (c *candidate) writeOtherGroup() {
	for range 10 {
		c.check(c.store.Client("other").AllowCreate(c.t.Context()))
	}
}

func (c *candidate) fence() { c.guard.Fence(1) }

func TestFailoverNeedsNoFurtherRead(t *testing.T) {
	t.Parallel()
	withCandidate(t, func(c *candidate) {
		elected := c.elect()
		if elected.Primary != member("b") || c.guard.Known().Epoch != elected.Epoch {
			c.t.Errorf("result is %+v and known version %+v, want the new epoch in both", elected, c.guard.Known())
		}

		c.check(c.evict())
		if got, want := c.guard.Known().InSyncRevision, c.store.State("g").InSyncRevision; got != want {
			c.t.Errorf("known in-sync revision is %d, want %d", got, want)
		}
		if c.reads != 0 {
			c.t.Errorf("the guard made %d reads, want 0", c.reads)
		}
	})
}

// In each case a read must decide whether the election counts.
func TestDoubtfulElectionHasNoResult(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(c *candidate){
		"old read":       func(*candidate) { time.Sleep(time.Second) },
		"late response":  func(c *candidate) { c.afterWrite = func() { time.Sleep(time.Second) } },
		"lost change":    func(c *candidate) { c.afterWrite = c.learnOfLostChange },
		"fence":          func(c *candidate) { c.afterWrite = c.fence },
		"ignored cursor": func(c *candidate) { c.noCursors = true },
		"rollback that a watch has seen": func(c *candidate) {
			c.guard.Watch(c.t.Context())
			c.afterWrite = func() {
				c.store.Restore(nil)
				synctest.Wait()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCandidate(t, func(c *candidate) {
				prepare(c)
				if elected := c.elect(); elected.Epoch != 0 {
					c.t.Errorf("result is %+v, want none", elected)
				}
			})
		})
	}
}

// Only the revision shows that the store was restored, because the backup has the same record.
func TestEvictionLongAfterElectionReadsFirst(t *testing.T) {
	t.Parallel()
	withCandidate(t, func(c *candidate) {
		c.elect()
		backup := c.store.Backup()
		c.writeOtherGroup()
		_, err := c.guard.Read(c.t.Context())
		c.check(err)
		time.Sleep(time.Second)
		c.store.Restore(backup)

		if err := c.evict(); !storeguard.IsStale(err) || election.IsUnknown(err) {
			c.t.Errorf("RemoveInSync = %v, want a StaleError with a known outcome", err)
		}
	})
}

func TestEvictionFromAStaleStoreDoesNotSucceed(t *testing.T) {
	t.Parallel()
	for name, doubt := range map[string]func(*candidate){
		"lost change": (*candidate).learnOfLostChange,
		"fence":       (*candidate).fence,
	} {
		t.Run(name+" before", func(t *testing.T) {
			withCandidate(t, func(c *candidate) {
				c.elect()
				doubt(c)
				if err := c.evict(); !storeguard.IsStale(err) || !c.store.State("g").IsInSync(member("a")) {
					c.t.Errorf("RemoveInSync = %v, want a StaleError and no write", err)
				}
			})
		})
		t.Run(name+" during", func(t *testing.T) {
			withCandidate(t, func(c *candidate) {
				c.elect()
				c.afterWrite = func() { doubt(c) }
				if err := c.evict(); !election.IsUnknown(err) {
					c.t.Errorf("RemoveInSync = %v, want an unknown outcome", err)
				}
			})
		})
	}
}

// Unrelated writes put the store's revision ahead of the result, which the guard then ignores.
func TestEvictionInABusyStoreIsRememberedForARepair(t *testing.T) {
	t.Parallel()
	withCandidate(t, func(c *candidate) {
		ctx := c.t.Context()
		elected := c.elect()
		c.writeOtherGroup()
		_, err := c.guard.Read(ctx)
		c.check(err)

		backup := c.store.Backup()
		c.check(c.evict())
		if c.reads != 1 {
			c.t.Errorf("the eviction made %d reads, want 0", c.reads-1)
		}
		c.store.Restore(backup)

		if _, err := c.guard.Read(ctx); !storeguard.IsStale(err) {
			c.t.Errorf("Read = %v, want a StaleError", err)
		}
		claim := storeguard.Claim{Epoch: elected.Epoch, InSyncRevision: elected.InSyncRevision,
			InSync: []election.Member{member("b")}}
		c.check(c.guard.Reassert(ctx, c.store.State("g"), claim))
	})
}
