package scenario

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// hookedStore lets a test override one replica's store requests, usually to delay them.
type hookedStore struct {
	election.Election
	create  func(ctx context.Context, g election.Group, self election.Registration) (uint64, error)
	elect   func(ctx context.Context, self election.Registration, seen uint64) (uint64, error)
	primary func(ctx context.Context) (election.Member, uint64, error)
	add     func(ctx context.Context, epoch uint64, m election.Member) error
	remove  func(ctx context.Context, epoch uint64, m election.Member) error
}

func (s *hookedStore) Create(ctx context.Context, g election.Group, self election.Registration) (uint64, error) {
	if s.create != nil {
		return s.create(ctx, g, self)
	}
	return s.Election.Create(ctx, g, self)
}

func (s *hookedStore) Elect(ctx context.Context, self election.Registration, seen uint64, keeps bool) (uint64, error) {
	if s.elect != nil {
		return s.elect(ctx, self, seen)
	}
	return s.Election.Elect(ctx, self, seen, keeps)
}

func (s *hookedStore) Primary(ctx context.Context) (election.Member, uint64, error) {
	if s.primary != nil {
		return s.primary(ctx)
	}
	return s.Election.Primary(ctx)
}

func (s *hookedStore) AddInSync(ctx context.Context, epoch uint64, m election.Member) error {
	if s.add != nil {
		return s.add(ctx, epoch, m)
	}
	return s.Election.AddInSync(ctx, epoch, m)
}

func (s *hookedStore) RemoveInSync(ctx context.Context, epoch uint64, members ...election.Member) error {
	if s.remove != nil {
		var errs []error
		for _, m := range members {
			errs = append(errs, s.remove(ctx, epoch, m))
		}
		return errors.Join(errs...)
	}
	return s.Election.RemoveInSync(ctx, epoch, members...)
}

// hookStore wraps each replica's store, and calls change to set the hooks before the replica
// starts.
func hookStore(change func(host string, s *hookedStore)) understudytest.Option {
	return understudytest.WrapElection(func(host string, e election.Election) election.Election {
		s := &hookedStore{Election: e}
		change(host, s)
		return s
	})
}

func partition(c *understudytest.Cluster, a, b string) {
	drop(c, a, b)
	drop(c, b, a)
}

func drop(c *understudytest.Cluster, from, to string) {
	c.Network().Partition(simnet.Link{From: from, To: to})
}

func healLink(c *understudytest.Cluster, a, b string) {
	c.Network().Heal(simnet.Link{From: a, To: b})
	c.Network().Heal(simnet.Link{From: b, To: a})
}

// The transaction that creates the group returns an unknown outcome, and commits only after the
// replica has reread the store.
func TestBootstrapTransactionCommitsLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var once sync.Once
		c := newReflected(t, 2, registerLedger, understudytest.Logger(verbose),
			hookStore(func(_ string, s *hookedStore) {
				s.create = func(ctx context.Context, g election.Group, self election.Registration) (uint64, error) {
					once.Do(func() { time.AfterFunc(5*time.Millisecond, s.Election.(*memory.Client).HoldNext()) })
					return s.Election.Create(ctx, g, self)
				}
			}))
		l := startLoad(t, c, 1, time.Millisecond)
		time.Sleep(10 * time.Millisecond)
		l.settle(allExcept(2))
	})
}

// The election transaction returns an unknown outcome, and commits only after the candidate has
// reread the store.
func TestElectionTransactionCommitsLate(t *testing.T) {
	forEachLevel(t, 4, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 2, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		l := startLoad(t, c, 1, time.Millisecond)
		time.Sleep(5 * time.Millisecond)
		release := c.Link(1).HoldNext()
		c.Crash(0)
		time.Sleep(2*time.Millisecond + time.Duration(k)*7*time.Millisecond)
		release()
		c.Reap(0)
		l.settle(allExcept(2, 0))
	})
}

// The primary adds a joiner to the in-sync set after a candidate has read that set but before the
// candidate is elected.
func TestJoinerIsAddedBeforeElection(t *testing.T) {
	forEachLevel(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		adding := make(chan struct{})
		electing := make(chan struct{})
		added := make(chan struct{})
		elected := make(chan struct{})
		var once sync.Once
		c := understudytest.New(t, 2, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
			hookStore(func(host string, s *hookedStore) {
				switch host {
				case "replica0":
					s.add = func(ctx context.Context, epoch uint64, m election.Member) error {
						if m.Name == "replica2" {
							close(adding)
							<-electing
							defer close(added)
						}
						return s.Election.AddInSync(ctx, epoch, m)
					}
					s.remove = func(ctx context.Context, epoch uint64, m election.Member) error {
						<-elected
						return s.Election.RemoveInSync(ctx, epoch, m)
					}
				case "replica1":
					s.elect = func(ctx context.Context, self election.Registration, seen uint64) (uint64, error) {
						once.Do(func() {
							close(electing)
							<-added
						})
						defer close(elected)
						return s.Election.Elect(ctx, self, seen, false)
					}
				}
			}))
		c.SetMinInSync(1)
		witnesses := dialWitnesses(t, c, 1)
		c.Start(c.AddReplica())
		<-adding
		linkFault(partition).between(c, []string{"replica0"}, append(witnesses, "replica1"))
		l := startLoad(t, c, 1, time.Millisecond)
		<-elected
		for c.Replica(1).Status().Role != replica.RolePrimary {
			time.Sleep(100 * time.Microsecond)
		}
		time.Sleep(20 * time.Millisecond)
		c.Kill(1)
		healLink(c, "replica0", "replica1")
		l.settle(allExcept(3, 1))
	})
}

// The old primary renews its lease during a slow election. A client that reaches only that primary
// may accept its replies until the lease expires, so the successor must wait that long.
func TestSuccessorWaitsForOldPrimaryLease(t *testing.T) {
	forEachLevel(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		forever := make(chan struct{})
		var mu sync.Mutex
		unreachable := false
		reports := make(chan replica.Failover, 1)
		c := understudytest.New(t, 2, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
			understudytest.ReplicaOptions(replica.WithFailoverHook(func(f replica.Failover) {
				reports <- f
			})), hookStore(func(host string, s *hookedStore) {
				switch host {
				case "replica0":
					s.primary = func(ctx context.Context) (election.Member, uint64, error) {
						mu.Lock()
						wait := unreachable
						mu.Unlock()
						if wait {
							<-ctx.Done()
							return election.Member{}, 0, ctx.Err()
						}
						return s.Election.Primary(ctx)
					}
					s.remove = func(ctx context.Context, epoch uint64, m election.Member) error {
						select {
						case <-forever:
						case <-ctx.Done():
						}
						return &election.UnknownOutcomeError{Op: "remove", Err: ctx.Err()}
					}
				case "replica1":
					s.elect = func(ctx context.Context, self election.Registration, seen uint64) (uint64, error) {
						time.Sleep(700 * time.Millisecond)
						mu.Lock()
						unreachable = true
						mu.Unlock()
						return s.Election.Elect(ctx, self, seen, false)
					}
				}
			}))
		partition(c, "client0", "replica1")
		witnesses := dialWitnesses(t, c, 2)
		l := startLoad(t, c, 1, 5*time.Millisecond)
		time.Sleep(20 * time.Millisecond)
		linkFault(partition).between(c, []string{"replica0"}, append(witnesses, "replica1"))
		opened := (<-reports).ServingAt.Sub(fakeStart)
		time.Sleep(500 * time.Millisecond)
		l.mu.Lock()
		defer l.mu.Unlock()
		last := l.calls[len(l.calls)-1]
		if last.err != nil || last.end > opened {
			t.Errorf("%q ended at %v, want success before the new primary started serving at %v",
				last.name, last.end, opened)
		}
		go l.finish()
		healLink(c, "client0", "replica1")
		healLink(c, "replica0", "replica1")
	})
}

// A joiner's stream breaks while the primary adds it to the in-sync set. The joiner may now be
// eligible for election, so the primary must keep waiting for its acknowledgements.
func TestJoinerDisconnectsWhileBeingAddedToInSync(t *testing.T) {
	forEachLevel(t, 6, func(t *testing.T, level understudy.Level, k int) {
		var c *understudytest.Cluster
		first := true
		c = understudytest.New(t, 1, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
			hookStore(func(host string, s *hookedStore) {
				if host != "replica0" {
					return
				}
				s.add = func(ctx context.Context, epoch uint64, m election.Member) error {
					if !first {
						return s.Election.AddInSync(ctx, epoch, m)
					}
					first = false
					if k < 3 {
						healLink(c, "replica0", "replica1")
					}
					time.Sleep(time.Duration(k%3) * 150 * time.Microsecond)
					err := s.Election.AddInSync(ctx, epoch, m)
					if k >= 3 {
						healLink(c, "replica0", "replica1")
					}
					time.Sleep(time.Duration(k%3) * 150 * time.Microsecond)
					return err
				}
			}))
		l := startLoad(t, c, 1, 3*time.Millisecond)
		time.Sleep(5 * time.Millisecond)
		c.Start(c.AddReplica())
		time.Sleep(300 * time.Millisecond) // the joiner may have had to rejoin
		c.AwaitInSync(2)
		partition(c, "replica0", "replica1")
		time.Sleep(20 * time.Millisecond)
		c.Kill(0)
		l.settle(allExcept(2, 0))
	})
}

// The transaction that adds a joiner to the in-sync set commits but returns an unknown outcome. The
// primary must retry until it has a result, without closing the joiner's stream.
func TestJoinerStaysConnectedWhileAddInSyncIsRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		tries := map[election.Member]int{}
		c := newReflected(t, 1, registerRoom, understudytest.Logger(verbose),
			hookStore(func(_ string, s *hookedStore) {
				s.add = func(ctx context.Context, epoch uint64, m election.Member) error {
					mu.Lock()
					tries[m]++
					n := tries[m]
					mu.Unlock()
					if n == 1 || n == 4 { // the other attempts do not reach etcd
						if err := s.Election.AddInSync(ctx, epoch, m); err != nil || n == 4 {
							return err
						}
					}
					return &election.UnknownOutcomeError{Op: "add", Err: errors.New("etcd is unavailable")}
				}
			}))
		for _, l := range []simnet.Link{{From: "replica0", To: "replica1"}, {From: "replica1", To: "replica0"}} {
			c.Network().Slow(l, 40*time.Millisecond) // a disconnected joiner could not reconnect in time
		}
		c.Start(c.AddReplica())
		c.AwaitInSync(2)
		time.Sleep(5 * time.Second)
		mu.Lock()
		defer mu.Unlock()
		if len(tries) != 1 {
			t.Errorf("AddInSync attempts = %v, want a single incarnation", tries)
		}
	})
}

// Elections fail while the store is full. The candidate reports the error, and takes over once the
// store accepts writes.
func TestFullStoreIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var full atomic.Bool
		c := newReflected(t, 2, registerLedger, hookStore(func(_ string, s *hookedStore) {
			s.elect = func(ctx context.Context, self election.Registration, seen uint64) (uint64, error) {
				if full.Load() {
					return 0, errors.New("the store is full")
				}
				return s.Election.Elect(ctx, self, seen, false)
			}
		}))
		backup := 1 - c.Primary()
		full.Store(true)
		c.Kill(1 - backup)
		time.Sleep(3 * time.Second)
		s := c.Replica(backup).Status()
		if s.Role == replica.RolePrimary || !strings.Contains(s.LastWarning.Text, "the store is full") {
			t.Errorf("backup has role %v and last warning %q, want a failed election", s.Role, s.LastWarning.Text)
		}
		full.Store(false)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		if err := c.Replica(backup).Ready(ctx); err != nil {
			t.Error(err)
		}
	})
}
