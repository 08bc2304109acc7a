package locks

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestTokensAreLimitedByProcessors(t *testing.T) {
	for brief, perProcessor := range map[bool]int{false: 2, true: processorCapacity} {
		table := New(Config{})
		last := Token(0)
		n := 0
		for token := table.TryStart(brief, true); token != 0; token = table.TryStart(brief, true) {
			last = token
			n++
		}
		if want := perProcessor * runtime.GOMAXPROCS(0); n != want {
			t.Errorf("brief = %v: got %d tokens, want %d", brief, n, want)
		}
		table.Stop(last)
		if table.TryStart(brief, true) == 0 {
			t.Error("a returned token is not issued again")
		}
	}
}

func TestBlockedHandlersRunConcurrently(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		began := time.Now()
		var handlers sync.WaitGroup
		for range 100 * runtime.GOMAXPROCS(0) {
			handlers.Go(func() {
				token, _ := table.Start(t.Context(), new(Request), false, true)
				time.Sleep(time.Second)
				table.Stop(token)
			})
		}
		handlers.Wait()
		if time.Since(began) != time.Second {
			t.Errorf("the handlers took %v, want 1s", time.Since(began))
		}
		if free := processorCapacity * runtime.GOMAXPROCS(0); table.s.free != free {
			t.Errorf("the idle table has a capacity of %d, want %d", table.s.free, free)
		}
	})
}

func TestCreditDelaysOnlyNewEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		began := time.Now()
		table.SetCredit(1)
		if table.TryStart(true, true) == 0 || table.TryStart(true, true) != 0 || table.TryStart(true, false) == 0 {
			t.Error("want one write and any read to start")
		}
		time.AfterFunc(time.Second, func() { table.SetCredit(1) })
		_, err := table.Start(t.Context(), new(Request), true, true)
		if err != nil || time.Since(began) != time.Second {
			t.Errorf("Start() = %v after %v, want nil after 1s", err, time.Since(began))
		}
	})
}

// In real time, because in fake time a processor always seems idle.
func TestOneProcessor(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	const handlers = 24
	run := func(handler func()) {
		table := New(Config{})
		var all sync.WaitGroup
		for range handlers {
			all.Go(func() {
				token, _ := table.Start(t.Context(), new(Request), false, true)
				handler()
				table.Stop(token)
			})
		}
		all.Wait()
	}
	var running atomic.Int32
	run(func() { // handlers that compute take turns
		if n := running.Add(1); n > handlers/2 {
			t.Errorf("%d handlers compute at once", n)
		}
		for range 3 {
			for began := time.Now(); time.Since(began) < 2*idleYield; {
			}
			runtime.Gosched()
		}
		running.Add(-1)
	})
	var started sync.WaitGroup
	started.Add(handlers)
	run(func() { // handlers that wait for later ones, as for a callback, do not deadlock
		started.Done()
		started.Wait()
	})
}

// The waiters that are shed together may have permits for different methods.
func TestSheddingWakesEveryLimitedMethod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{Limits: map[string]int{"a": 1, "b": 1},
			Policy: func(_ context.Context, r *Request, _ Position) time.Duration {
				return time.Duration(len(r.Method)) * MaxPenalty
			}})
		enqueue := func(r *Request, granted func()) *Request {
			table.mu.Lock()
			defer table.dispatchAndUnlock()
			table.enqueue(t.Context(), r, granted)
			return r
		}
		hot := []string{"hot"}
		passed := 0
		holder := enqueue(&Request{Keys: hot}, nil)
		for _, method := range []string{"a", "b"} {
			table.s.takePermit(enqueue(&Request{Method: method, Keys: hot, Call: &Call{Sheddable: true}}, func() {}))
			enqueue(&Request{Method: method, Keys: []string{method}}, func() { passed++ })
		}
		for range 8 {
			for range 20 {
				r := &Request{Keys: hot, Call: new(Call)}
				enqueue(r, func() { holder = r })
			}
			table.Free(holder)
			time.Sleep(time.Second)
		}
		if passed != 2 {
			t.Errorf("%d permits were passed on, want 2", passed)
		}
	})
}

func TestReadIsShedWhileProcessorsAreBusy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		table.s.probing = true // the handlers seem to compute
		var last Token
		for token := table.TryStart(false, false); token != 0; token = table.TryStart(false, false) {
			last = token
		}
		read := func(c *Call) error {
			c.Expires = time.Now().Add(time.Second)
			_, err := table.Start(t.Context(), &Request{Call: c}, false, false)
			return err
		}
		go func() { _ = read(new(Call)) }() // only occupies the queue
		synctest.Wait()
		time.AfterFunc(time.Millisecond, func() { table.Stop(last) })
		if err := read(&Call{Sheddable: true}); !errors.Is(err, errExpired) {
			t.Errorf("got %v, want %v", err, errExpired)
		}
	})
}
