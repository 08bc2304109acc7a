package locks

import (
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestTicketsAreLimitedByProcessors(t *testing.T) {
	for brief, perProcessor := range map[bool]int{false: 2, true: processorCapacity} {
		table, last, n := New(Config{}), Ticket(0), 0
		for ticket := table.TryStart(brief, true); ticket != 0; ticket = table.TryStart(brief, true) {
			last = ticket
			n++
		}
		if want := perProcessor * runtime.GOMAXPROCS(0); n != want {
			t.Errorf("brief = %v: got %d tickets, want %d", brief, n, want)
		}
		if table.Stop(last); table.TryStart(brief, true) == 0 {
			t.Error("a returned ticket is not issued again")
		}
	}
}

func TestBlockedHandlersRunConcurrently(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table, began := New(Config{}), time.Now()
		var handlers sync.WaitGroup
		for range 100 * runtime.GOMAXPROCS(0) {
			handlers.Go(func() {
				ticket, _ := table.Start(t.Context(), new(Request), false, true)
				time.Sleep(time.Second)
				table.Stop(ticket)
			})
		}
		if handlers.Wait(); time.Since(began) != time.Second {
			t.Errorf("the handlers took %v, want 1s", time.Since(began))
		}
		if free := processorCapacity * runtime.GOMAXPROCS(0); table.s.free != free {
			t.Errorf("the idle table has a capacity of %d, want %d", table.s.free, free)
		}
	})
}

func TestCreditDelaysOnlyNewEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table, began := New(Config{}), time.Now()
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
