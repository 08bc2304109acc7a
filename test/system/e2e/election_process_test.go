package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
)

func etcdAt(t *testing.T, addr string) election.Election {
	t.Helper()
	return openWithTTL(dialEtcd(t, addr), "greeter", shortTTL)
}

// mustFail checks that f fails within the timeout while etcd is unavailable.
func mustFail(
	t *testing.T, ctx context.Context, timeout time.Duration, call string, f func(context.Context) error,
) {
	t.Helper()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	begin := time.Now()
	err := f(ctx)
	if err == nil {
		t.Errorf("%s succeeded while etcd was unavailable", call)
	}
	if took := time.Since(begin); took > timeout+3*time.Second {
		t.Errorf("%s took %v with a timeout of %v", call, took, timeout)
	}
}

// mustFailWithUnknownOutcome checks that a handover fails, and reports that it may have happened.
func mustFailWithUnknownOutcome(t *testing.T, ctx context.Context, handOver func(context.Context) error) {
	t.Helper()
	mustFail(t, ctx, 200*time.Millisecond, "Handover", func(ctx context.Context) error {
		err := handOver(ctx)
		if !election.IsUnknown(err) {
			t.Errorf("Handover = %v, want an unknown outcome", err)
		}
		return err
	})
}

// prepareHandover creates another group, and returns a transaction that is sent without a read.
func prepareHandover(t *testing.T, ctx context.Context, addr string) func(context.Context) error {
	t.Helper()
	e := openWithTTL(dialEtcd(t, addr), "other", electionTTL)
	bootstrapGroup(t, ctx, e, memberA, memberB)
	seen, err := e.Read(ctx)
	if err != nil {
		t.Fatal(err)
	}
	return func(ctx context.Context) error {
		_, err := e.Handover(ctx, seen, memberB, 1, false, election.Group{})
		return err
	}
}

// The group's record survives an etcd crash, and registrations and watches resume automatically.
func TestElectionEtcdKilled(t *testing.T) {
	t.Parallel()
	ctx := electionContext(t)
	etcd := etcdproc.Start(t)
	e := etcdAt(t, etcd.Addr())
	rs, first := bootstrapGroup(t, ctx, e, memberA, memberB)
	states := e.Watch(ctx)
	before := <-states
	handOver := prepareHandover(t, ctx, etcd.Addr())

	etcd.Kill()
	mustFail(t, ctx, 200*time.Millisecond, "Read", func(ctx context.Context) error {
		_, err := e.Read(ctx)
		return err
	})
	mustFail(t, ctx, 200*time.Millisecond, "Primary", func(ctx context.Context) error {
		_, _, err := e.Primary(ctx)
		return err
	})
	mustFail(t, ctx, 200*time.Millisecond, "Elect", func(ctx context.Context) error {
		_, err := e.Elect(ctx, rs[1], first, false)
		return err
	})
	mustFail(t, ctx, 200*time.Millisecond, "Create", func(ctx context.Context) error {
		_, err := e.Create(ctx, election.Group{ID: 1}, rs[0])
		return err
	})
	mustFailWithUnknownOutcome(t, ctx, handOver)
	etcd.Restart()

	s, err := e.Read(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if s.Primary != memberA || s.Epoch != first || s.Group != before.Group || !slices.Equal(s.InSync, before.InSync) {
		t.Errorf("state after restart = %+v, want %+v", s, before)
	}
	awaitElection(t, ctx, e, "both alive", func(s election.State) bool { return len(s.Replicas) == 2 })
	second := electWhenRegistered(t, ctx, e, rs[1], first)
	for s := range states {
		if s.Epoch == second {
			break
		}
	}
	if ctx.Err() != nil {
		t.Error("the existing watch did not deliver the election")
	}
	for _, r := range rs {
		if r.Err() != nil {
			t.Errorf("registration %v was lost: %v", r.Replica().Member, r.Err())
		}
	}
}

// electWhenRegistered elects r, retrying until it has re-registered.
func electWhenRegistered(
	t *testing.T, ctx context.Context, e election.Election, r election.Registration, seen uint64,
) (epoch uint64) {
	t.Helper()
	untilRegistered(t, func() (err error) {
		epoch, err = e.Elect(ctx, r, seen, false)
		return err
	})
	return epoch
}

// etcd is suspended for longer than the lease TTL, and then serves all pending requests at once.
func TestElectionEtcdStopped(t *testing.T) {
	t.Parallel()
	ctx := electionContext(t)
	etcd := etcdproc.Start(t)
	e := etcdAt(t, etcd.Addr())
	rs, first := bootstrapGroup(t, ctx, e, memberA, memberB, memberC)
	handOver := prepareHandover(t, ctx, etcd.Addr())

	etcd.Stop()
	mustFail(t, ctx, 200*time.Millisecond, "Primary", func(ctx context.Context) error {
		_, _, err := e.Primary(ctx)
		return err
	})
	for range 3 {
		mustFail(t, ctx, 200*time.Millisecond, "AddInSync", func(ctx context.Context) error {
			return e.AddInSync(ctx, first, memberB)
		})
	}
	mustFail(t, ctx, 2*shortTTL, "Create", func(ctx context.Context) error {
		_, err := e.Create(ctx, election.Group{ID: 1}, rs[0])
		return err
	})
	mustFailWithUnknownOutcome(t, ctx, handOver)
	etcd.Continue()

	s := awaitElection(t, ctx, e, "all alive", func(s election.State) bool { return len(s.Replicas) == 3 })
	if s.Primary != memberA || s.Epoch != first || len(s.InSync) != 3 {
		t.Errorf("state changed while etcd was suspended: %+v", s)
	}
	second := electWhenRegistered(t, ctx, e, rs[1], first)
	s = awaitElection(t, ctx, e, "the election", func(s election.State) bool { return s.Epoch == second })
	if s.Primary != memberB || s.IsInSync(memberA) {
		t.Errorf("state after the election = %+v, want b as the primary and a not in sync", s)
	}
	for _, r := range rs {
		if r.Err() != nil {
			t.Errorf("registration %v was lost: %v", r.Replica().Member, r.Err())
		}
	}
}

// With one hung etcd member, registrations stay alive, requests take about 100 ms longer, and
// watches move to another member. Two proxies to one etcd simulate two members.
func TestElectionMemberHangs(t *testing.T) {
	ctx := electionContext(t)
	etcd := etcdproc.Start(t)
	links := []*proxy{newProxy(t, etcd.Addr()), newProxy(t, etcd.Addr())}
	e := openWithTTL(dialEtcd(t, links[0].Addr(), links[1].Addr()), "greeter", shortTTL)
	rs, epoch := bootstrapGroup(t, ctx, e, memberA, memberB, memberC)
	for range 10 { // establish both connections
		if _, err := e.Read(ctx); err != nil {
			t.Fatal(err)
		}
	}
	for i, hung := range links {
		states := e.Watch(ctx)
		before := <-states
		hung.Stall()
		began := time.Now()
		quick := func(call string, limit time.Duration) {
			t.Helper()
			if took := time.Since(began); took > limit {
				t.Errorf("%s took %v, want at most %v", call, took, limit)
			}
			began = time.Now()
		}
		for range 10 {
			if _, _, err := e.Primary(ctx); err != nil {
				t.Fatal(err)
			}
			quick("Primary", time.Second)
		}
		var err error
		former := before.Primary
		for epoch, err = e.Elect(ctx, rs[1+i], epoch, false); election.IsUnknown(err); {
			var s election.State
			if s, err = e.Read(ctx); err == nil && s.Primary == rs[1+i].Replica().Member {
				epoch = s.Epoch
			}
		}
		if err != nil {
			t.Fatal(err)
		}
		quick("Elect", 2*time.Second)
		if err := e.AddInSync(ctx, epoch, former); err != nil {
			t.Fatal(err)
		}
		quick("AddInSync", 2*time.Second)
		for s := range states {
			if s.Epoch == epoch {
				break
			}
		}
		quick("the watch", 10*time.Second)
		for until := time.Now().Add(3 * shortTTL); time.Now().Before(until); {
			s, err := e.Read(ctx)
			if err != nil || len(s.Replicas) != 3 {
				t.Fatalf("Read with a hung member = %v, %+v; want 3 replicas", err, s.Replicas)
			}
			select {
			case <-time.After(100 * time.Millisecond): // etcd leases expire in real time
			case <-ctx.Done():
			}
		}
		for _, r := range rs {
			if r.Err() != nil {
				t.Errorf("registration %v was lost: %v", r.Replica().Member, r.Err())
			}
		}
		hung.Resume()
	}
}

// An emptied etcd is detectable by its Group and revision, even by a watch that waits for a higher
// revision. When the old data returns, with outdated leases, the registrations recover.
func TestElectionEtcdReplaced(t *testing.T) {
	t.Parallel()
	ctx := electionContext(t)
	etcd := etcdproc.Start(t)
	e := etcdAt(t, etcd.Addr())
	rs, first := bootstrapGroup(t, ctx, e, memberA, memberB)
	for range 20 { // raise the revision well above that of a new etcd
		if err := e.AddInSync(ctx, first, memberB); err != nil {
			t.Fatal(err)
		}
	}
	states := e.Watch(ctx)
	before := <-states
	etcd.Kill()
	backup := etcd.Save()
	etcd.Wipe()
	etcd.Restart()
	s := awaitElection(t, ctx, e, "both alive", func(s election.State) bool { return len(s.Replicas) == 2 })
	if !s.Group.IsZero() || !s.Primary.IsZero() || s.Revision >= before.Revision {
		t.Errorf("state of the emptied etcd = %+v, want no group, no primary and a lower revision", s)
	}
	for s := range states {
		if s.Group.IsZero() && s.Revision < before.Revision {
			break
		}
	}
	if ctx.Err() != nil {
		t.Error("the existing watch did not detect that etcd was replaced")
	}
	_, err := e.Elect(ctx, rs[1], first, false)
	if !errors.Is(err, election.ErrElectionLost) {
		t.Errorf("Elect in an etcd without the group = %v, want ErrElectionLost", err)
	}

	etcd.Kill()
	etcd.Load(backup)
	etcd.Restart()
	second := electWhenRegistered(t, ctx, e, rs[1], first)
	if err := e.AddInSync(ctx, second, memberA); err != nil {
		t.Error(err)
	}
	electWhenRegistered(t, ctx, e, rs[0], second)
	for _, r := range rs {
		if r.Err() != nil {
			t.Errorf("registration %v was lost: %v", r.Replica().Member, r.Err())
		}
	}
}

// An etcd restored from a backup is detectable by its lower revision.
func TestElectionEtcdRestored(t *testing.T) {
	t.Parallel()
	ctx := electionContext(t)
	etcd := etcdproc.Start(t)
	e := etcdAt(t, etcd.Addr())
	rs, first := bootstrapGroup(t, ctx, e, memberA, memberB)
	etcd.Kill()
	backup := etcd.Save()
	etcd.Restart()
	second := electWhenRegistered(t, ctx, e, rs[1], first)
	after, err := e.Read(ctx)
	if err != nil {
		t.Fatal(err)
	}
	etcd.Kill()
	etcd.Load(backup)
	etcd.Restart()
	s, err := e.Read(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if s.Primary != memberA || s.Epoch != first || s.Group != after.Group || s.Revision >= after.Revision {
		t.Errorf("restored state = %+v, want the state before epoch %d and revision %d", s, second, after.Revision)
	}
}

// Each epoch has a single primary, despite etcd crashes and unknown outcomes.
func TestElectionUnderKills(t *testing.T) {
	t.Parallel()
	const elections, kills = 60, 4
	ctx := electionContext(t)
	etcd := etcdproc.Start(t)
	members := []election.Member{memberA, memberB, memberC}
	history := &electionHistory{primaries: map[uint64]election.Member{}}
	founder := etcdAt(t, etcd.Addr())
	rs, first := bootstrapGroup(t, ctx, founder, members...)
	history.observe(t, first, memberA, "create")

	enough, stop := context.WithCancel(ctx)
	defer stop()
	var work sync.WaitGroup
	for i, m := range members {
		e := etcdAt(t, etcd.Addr())
		work.Go(func() { // campaign continuously
			rng := rand.New(rand.NewPCG(1, uint64(i)))
			for enough.Err() == nil {
				try, cancel := context.WithTimeout(enough, time.Duration(1+rng.IntN(100))*time.Millisecond)
				history.step(t, try, e, rs[i])
				cancel()
				if history.len() > elections {
					stop()
				}
			}
		})
		work.Go(func() { // record the primaries that a watch observes
			var last election.State
			for s := range e.Watch(enough) {
				history.observe(t, s.Epoch, s.Primary, "watch of "+m.Name)
				if s.Revision < last.Revision || s.Epoch < last.Epoch {
					t.Errorf("the watch of %v went backwards: got %+v after %+v", m, s, last)
				}
				last = s
			}
		})
	}
	for kill := range kills {
		// Spread the kills evenly over the elections.
		at := (kill + 1) * elections / (kills + 1)
		for range founder.Watch(enough) {
			if history.len() >= at {
				break
			}
		}
		if enough.Err() != nil {
			break
		}
		etcd.Kill()
		etcd.Restart()
	}
	work.Wait()
	if n := history.len(); n < elections {
		t.Errorf("%d elections, want %d", n, elections)
	}
	t.Logf("%d epochs, %d unknown outcomes", history.len(), history.unknown)
}

// electionHistory records the observed primary of each epoch.
type electionHistory struct {
	mu        sync.Mutex // guards all below
	primaries map[uint64]election.Member
	unknown   int
}

func (h *electionHistory) len() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.primaries)
}

func (h *electionHistory) observe(t *testing.T, epoch uint64, m election.Member, where string) {
	t.Helper()
	h.mu.Lock()
	defer h.mu.Unlock()
	if before, ok := h.primaries[epoch]; ok && before != m {
		t.Errorf("%s: %v is primary in epoch %d, but so was %v", where, m, epoch, before)
	}
	h.primaries[epoch] = m
}

// step acts like a replica: the primary adds missing in-sync members, and a backup campaigns.
func (h *electionHistory) step(t *testing.T, ctx context.Context, e election.Election, self election.Registration) {
	me := self.Replica().Member
	s, err := e.Read(ctx)
	if err != nil {
		return
	}
	h.observe(t, s.Epoch, s.Primary, "read by "+me.Name)
	if s.Primary == me {
		for _, r := range s.Replicas {
			if !s.IsInSync(r.Member) {
				h.checkError(t, fmt.Sprintf("AddInSync by %v", me), e.AddInSync(ctx, s.Epoch, r.Member),
					election.ErrDeposed, election.ErrNotRegistered)
			}
		}
		return
	}
	epoch, err := e.Elect(ctx, self, s.Epoch, false)
	h.checkError(t, fmt.Sprintf("Elect of %v", me), err, election.ErrElectionLost, election.ErrNotInSync,
		election.ErrNotRegistered)
	if err == nil {
		h.observe(t, epoch, me, "elect")
		if epoch <= s.Epoch {
			t.Errorf("epoch = %d, want more than %d", epoch, s.Epoch)
		}
	}
}

// checkError counts unknown outcomes. It fails the test on any other error, unless that is a
// context error or is listed in allowed.
func (h *electionHistory) checkError(t *testing.T, call string, err error, allowed ...error) {
	if election.IsUnknown(err) {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.unknown++
		return
	}
	if err == nil || errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled) {
		return
	}
	for _, want := range allowed {
		if errors.Is(err, want) {
			return
		}
	}
	t.Errorf("%s returned an unexpected error: %v", call, err)
}
