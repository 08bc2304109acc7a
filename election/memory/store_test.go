package memory_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
)

func member(name string) election.Member { return election.Member{Name: name, Incarnation: 1} }

func register(t *testing.T, c *memory.Client, name string) election.Registration {
	t.Helper()
	r, err := c.Register(t.Context(), election.Replica{Member: member(name), Addr: name + ":1"}, election.Member{})
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func alive(t *testing.T, e election.Election, name string) bool {
	t.Helper()
	s, err := e.Read(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	_, ok := s.Replica(name)
	return ok
}

// settle advances virtual time by d and waits until all goroutines are blocked.
func settle(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// A lease expires exactly one TTL after the partition starts.
func TestLeaseExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := memory.NewStore(memory.TTL(4 * time.Second))
		a := store.Client("g")
		b := store.Client("g")
		register(t, a, "a")
		settle(time.Hour)
		if !alive(t, b, "a") {
			t.Fatal("lease expired without a partition")
		}
		a.Partition()
		settle(4*time.Second - 1)
		if !alive(t, b, "a") {
			t.Error("the lease expired too early")
		}
		settle(1)
		if alive(t, b, "a") {
			t.Error("the lease did not expire")
		}
		a.Heal()
		if !alive(t, b, "a") {
			t.Error("registration was not restored after Heal")
		}
		a.Partition()
		settle(3 * time.Second)
		a.Heal()
		a.Partition()
		settle(3 * time.Second)
		if !alive(t, b, "a") {
			t.Error("the second partition did not restart the TTL")
		}
	})
}

// After an outage every lease has its full TTL again, whether its client is partitioned or failed
// to revoke it.
func TestLeaseDoesNotExpireWhileStoreIsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := memory.NewStore(memory.TTL(4 * time.Second))
		a := store.Client("g")
		b := store.Client("g")
		c := store.Client("g")
		register(t, a, "a")
		closed := register(t, b, "b")
		a.Partition()
		b.Partition()
		soon, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := closed.Close(soon); err == nil {
			t.Error("Close succeeded during a partition")
		}
		settle(2 * time.Second) // 3 s since the partition
		store.SetDown(true)
		settle(time.Hour)
		store.SetDown(false)
		settle(4*time.Second - 1)
		if !alive(t, c, "a") || !alive(t, c, "b") {
			t.Error("lease expired less than one TTL after the outage")
		}
		settle(1)
		if alive(t, c, "a") || alive(t, c, "b") {
			t.Error("a lease outlived its TTL")
		}
	})
}

func TestTransactionCommitsDespiteLostResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := memory.NewStore(memory.Latency(10 * time.Millisecond))
		a := store.Client("g")
		b := store.Client("g")
		self := register(t, a, "a")
		time.AfterFunc(35*time.Millisecond, a.Partition) // after the write commits, before its response
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		begin := time.Now()
		if _, err := a.Create(ctx, election.Group{ID: 1}, self); !election.IsUnknown(err) ||
			!errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Create = %v, want an unknown outcome by the deadline", err)
		}
		if took := time.Since(begin); took != time.Second {
			t.Errorf("Create took %v, want 1s", took)
		}
		s, err := b.Read(t.Context())
		if err != nil || s.Primary != member("a") {
			t.Errorf("Read = %+v, %v; want primary a", s, err)
		}
	})
}

func TestRegistrationExpiresAfterLostResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := memory.NewStore(memory.Latency(10*time.Millisecond), memory.TTL(4*time.Second))
		a := store.Client("g")
		b := store.Client("g")
		time.AfterFunc(35*time.Millisecond, a.Partition) // after the write commits, before its response
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := a.Register(ctx, election.Replica{Member: member("a"), Addr: "a:1"},
			election.Member{}); !election.IsUnknown(err) {
			t.Fatalf("Register = %v, want an unknown outcome", err)
		}
		if !alive(t, b, "a") {
			t.Error("registration did not commit")
		}
		a.Heal()
		settle(4 * time.Second)
		if alive(t, b, "a") {
			t.Error("orphaned registration did not expire")
		}
	})
}

func TestLatency(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := memory.NewStore(memory.Latency(10 * time.Millisecond))
		a := store.Client("g")
		b := store.Client("g")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		states := b.Watch(ctx)
		<-states
		begin := time.Now()
		if _, _, err := a.Primary(t.Context()); err != nil || time.Since(begin) != 20*time.Millisecond {
			t.Errorf("Primary = %v after %v, want nil after 20ms", err, time.Since(begin))
		}
		begin = time.Now()
		register(t, a, "a") // takes two round trips
		s := <-states
		if _, ok := s.Replica("a"); !ok || time.Since(begin) != 40*time.Millisecond {
			t.Errorf("Watch sent %+v after %v, want replica a after 40ms", s, time.Since(begin))
		}
	})
}

// Calls wait during a handover, so it must not read the record again.
func TestHandoverTakesOneRoundTrip(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := memory.NewStore(memory.Latency(10 * time.Millisecond)).Client("g")
		register(t, a, "b")
		epoch, createErr := a.Create(t.Context(), election.Group{ID: 1}, register(t, a, "a"))
		addErr := a.AddInSync(t.Context(), epoch, member("b"))
		seen, readErr := a.Read(t.Context())
		begin := time.Now()
		_, err := a.Handover(t.Context(), seen, member("b"), 1, false, election.Group{})
		if err := errors.Join(createErr, addErr, readErr, err); err != nil || time.Since(begin) != 20*time.Millisecond {
			t.Errorf("Handover = %v after %v, want nil after 20ms", err, time.Since(begin))
		}
	})
}

// Restore rolls back the revision and drops all leases. Connected clients re-register.
func TestRestoreRollsBackStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := memory.NewStore()
		a := store.Client("g")
		b := store.Client("g")
		selfA := register(t, a, "a")
		selfB := register(t, b, "b")
		first, err := a.Create(t.Context(), election.Group{ID: 1}, selfA)
		if err != nil {
			t.Fatal(err)
		}
		if err := a.AddInSync(t.Context(), first, member("b")); err != nil {
			t.Fatal(err)
		}
		backup := store.Backup()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		states := a.Watch(ctx)
		if _, err := b.Elect(t.Context(), selfB, first, false); err != nil {
			t.Fatal(err)
		}
		for range 10 {
			if err := b.RemoveInSync(t.Context(), first, member("c")); !errors.Is(err, election.ErrDeposed) {
				t.Fatal(err)
			}
		}
		after := store.Revision()
		b.Partition()
		store.Restore(backup)
		synctest.Wait()
		s := <-states
		if s.Revision > after || s.Primary != member("a") || s.Epoch != first || !s.IsInSync(member("b")) {
			t.Errorf("state after Restore = %+v, want the one before b's election", s)
		}
		if !alive(t, a, "a") || alive(t, a, "b") {
			t.Error("after Restore, want only the connected client a to be registered")
		}
		b.Heal()
		second, err := b.Elect(t.Context(), selfB, first, false)
		if err != nil || second <= first {
			t.Errorf("Elect after Restore = %d, %v; want a new epoch", second, err)
		}
		store.Restore(nil)
		s, err = a.Read(t.Context())
		if err != nil || !s.Group.IsZero() || len(s.Replicas) != 2 {
			t.Errorf("Read after Restore(nil) = %+v, %v; want two replicas and no group", s, err)
		}
	})
}

func Example() {
	ctx := context.Background()
	store := memory.NewStore()
	a := store.Client("greeter")
	b := store.Client("greeter")

	// a creates the group and adds b to the in-sync set.
	selfA, _ := a.Register(ctx,
		election.Replica{Member: election.Member{Name: "a", Incarnation: 1}, Addr: "a.example:1"}, election.Member{})
	selfB, _ := b.Register(ctx,
		election.Replica{Member: election.Member{Name: "b", Incarnation: 1}, Addr: "b.example:1"}, election.Member{})
	epoch, err := a.Create(ctx, election.Group{ID: 1, Level: "stable"}, selfA)
	if err != nil {
		fmt.Println(err)
	}
	if err := a.AddInSync(ctx, epoch, selfB.Replica().Member); err != nil {
		fmt.Println(err)
	}

	// b wins an election, which deposes a.
	if _, err := b.Elect(ctx, selfB, epoch, false); err != nil {
		fmt.Println(err)
	}
	fmt.Println(a.AddInSync(ctx, epoch, selfB.Replica().Member))
	_, err = a.Elect(ctx, selfA, epoch, false)
	fmt.Println(err)

	state, _ := a.Read(ctx)
	fmt.Println("primary:", state.Primary, "in sync:", state.InSync)
	// Output:
	// election: deposed: the epoch has ended
	// election: lost: the primary has changed
	// primary: b#1 in sync: [b#1]
}

// An election that is in flight when the group's ID is deleted must not commit.
func TestElectFailsAfterGroupIDIsDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := memory.NewStore()
		a := store.Client("g")
		b := store.Client("g")
		first := register(t, a, "a")
		second := register(t, b, "b")
		epoch, err := a.Create(t.Context(), election.Group{ID: 7}, first)
		if err == nil {
			err = a.AddInSync(t.Context(), epoch, member("b"))
		}
		if err != nil {
			t.Fatal(err)
		}
		resume := b.HoldNext()
		_, err = b.Elect(t.Context(), second, epoch, false)
		if !election.IsUnknown(err) {
			t.Fatal(err)
		}
		store.Delete("g", "id")
		resume()
		if m, now, err := a.Primary(t.Context()); m != member("a") || now != epoch || err != nil {
			t.Errorf("Primary = %v, %d, %v; want a in the original epoch", m, now, err)
		}
	})
}

// A partitioned client's requests block until their deadline, and succeed again after Heal.
func ExampleClient_Partition() {
	client := memory.NewStore(memory.TTL(time.Second), memory.Latency(time.Millisecond)).Client("greeter")
	client.Partition()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Millisecond)
	defer cancel()
	_, err := client.Read(ctx)
	fmt.Println(err)

	client.Heal()
	_, err = client.Read(context.Background())
	fmt.Println(err)
	// Output:
	// election: read: context deadline exceeded
	// <nil>
}

// Restoring a backup rolls back both the data and the revision.
func ExampleStore_Restore() {
	store := memory.NewStore()
	backup := store.Backup()
	store.Tamper("greeter", func(s *election.State) { s.Group.ID = 7 })
	fmt.Println("group", store.State("greeter").Group.ID, "revision", store.Revision())
	store.Restore(backup)
	fmt.Println("group", store.State("greeter").Group.ID, "revision", store.Revision())
	// Output:
	// group 7 revision 2
	// group 0 revision 1
}
