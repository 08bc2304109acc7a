package executor

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
)

func TestSequencerIsFIFO(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := new(sequencer)
		if err := s.acquire(t.Context()); err != nil {
			t.Fatal(err)
		}
		var got []int
		for i := range 5 {
			go func() {
				if s.acquire(context.Background()) == nil {
					got = append(got, i)
					s.free()
				}
			}()
			synctest.Wait() // until the goroutine is queued
		}
		s.free()
		synctest.Wait()
		for i, n := range got {
			if i != n {
				t.Fatalf("turns were granted in the order %v, want ascending", got)
			}
		}
		if len(got) != 5 {
			t.Fatalf("%d turns were granted, want 5", len(got))
		}
	})
}

func TestCanceledWaiterDoesNotBlockSequencer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := new(sequencer)
		_ = s.acquire(t.Context())
		ctx, cancel := context.WithCancel(t.Context())
		canceled := make(chan error, 1)
		granted := make(chan error, 1)
		go func() { canceled <- s.acquire(ctx) }()
		synctest.Wait()
		go func() { granted <- s.acquire(context.Background()) }()
		synctest.Wait()
		cancel()
		if err := <-canceled; !errors.Is(err, context.Canceled) {
			t.Fatalf("canceled acquire = %v, want context.Canceled", err)
		}
		s.free()
		if err := <-granted; err != nil {
			t.Fatal(err)
		}
		s.free()
		// The turn must not leak when a grant races with a cancellation.
		for range 100 {
			_ = s.acquire(t.Context())
			ctx, cancel := context.WithCancel(t.Context())
			done := make(chan struct{})
			go func() {
				if s.acquire(ctx) == nil {
					s.free()
				}
				close(done)
			}()
			synctest.Wait()
			go cancel()
			s.free()
			<-done
			if err := s.acquire(t.Context()); err != nil {
				t.Fatal(err)
			}
			s.free()
		}
	})
}

func TestWatchReportsSlowMethod(t *testing.T) {
	t.Parallel()
	s := new(sequencer)
	slow := s.watch()
	poll := func(what, want string) {
		t.Helper()
		if m, ok := slow(); m != want || ok != (want != "") {
			t.Errorf("%s: unexpected slow method %q, %v", what, m, ok)
		}
	}
	poll("no turn yet", "")
	name := "/a.B/C"
	turn := func(f func()) {
		_ = s.acquire(t.Context())
		s.setExecuting(&name)
		f()
		s.free()
	}
	turn(func() {
		poll("first poll during a turn", "")
		poll("second poll", name)
		poll("third poll", name)
	})
	poll("after the turn", "")
	turn(func() { poll("another turn", "") })
	turn(func() { poll("a different turn than at the previous poll", "") })
	turn(func() {})
	turn(func() { poll("after a turn between polls", "") })
}

func BenchmarkTurnUncontended(b *testing.B) {
	s := new(sequencer)
	ctx := context.Background()
	b.ReportAllocs()
	for b.Loop() {
		_ = s.acquire(ctx)
		s.free()
	}
}

// Reads never overlap a turn or overtake a queued one. Canceling a queued turn unblocks them.
func TestReadsRunConcurrentlyBetweenTurns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := new(sequencer)
		var mu sync.Mutex
		var got []string
		try := func(ctx context.Context, name string, enter func(context.Context) error) {
			go func() {
				if enter(ctx) == nil {
					mu.Lock()
					defer mu.Unlock()
					got = append(got, name)
				}
			}()
			synctest.Wait()
		}
		expect := func(want ...string) {
			t.Helper()
			synctest.Wait()
			mu.Lock()
			defer mu.Unlock()
			slices.Sort(got)
			if !slices.Equal(got, want) {
				t.Fatalf("admitted %v, want %v", got, want)
			}
			got = nil
		}
		bg := t.Context()
		method := "/a.B/C"
		slots := make(chan int, 5)
		read := func(ctx context.Context) error {
			slot, err := s.acquireRead(ctx, &method)
			if err == nil {
				slots <- slot
			}
			return err
		}
		endRead := func() { s.endRead(<-slots) }
		try(bg, "read 1", read)
		try(bg, "read 2", read)
		expect("read 1", "read 2")
		cancelable, cancel := context.WithCancel(bg)
		try(cancelable, "turn 1", s.acquire)
		try(bg, "read 3", read)
		expect() // turn 1 waits for the reads, and read 3 for turn 1
		cancel()
		expect("read 3")
		try(bg, "turn 2", s.acquire)
		try(bg, "read 4", read)
		try(bg, "read 5", read)
		try(bg, "turn 3", s.acquire)
		endRead()
		endRead()
		expect()
		endRead()
		expect("turn 2")
		s.free()
		expect("read 4", "read 5")
		endRead()
		expect()
		endRead()
		expect("turn 3")
		s.free()
	})
}
