package executor

import (
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"testing"
)

type someone struct{}

func (someone) method() *string { return new(string) }
func (someone) isBroken() bool  { return false }

// A handler's own goroutines, begun with the go statement, park when they like, and the handler
// ends when it likes, also by runtime.Goexit. Whatever they do, each turn ends, and so do they.
func TestGoroutinesOfAHandlersOwnKeepNoTurn(t *testing.T) {
	t.Parallel()
	turns := new(sequencer)
	cs := &coroutines{turns: turns, settled: func() {}, acted: func() {}}
	var all sync.WaitGroup
	for round := range 3000 {
		parked := false
		var c *coroutine
		parks := func() bool { return cs.park(c, "the next turn", func() { parked = true }) }
		f := func() {
			for range round % 4 {
				all.Go(func() {
					for range round % 7 {
						parks()
					}
				})
			}
			for range round % 5 {
				parks()
			}
			if round%3 == 0 {
				runtime.Goexit()
			}
		}
		turn := func(f func()) {
			if err := turns.take(t.Context()); err != nil {
				t.Fatal(err)
			}
			defer turns.end()
			f()
			cs.settle()
		}
		turn(func() { c = cs.starts(someone{}, f, func(bool) {}) })
		for over := false; !over; {
			turn(func() {
				if over = c.over; parked && !over {
					parked = false
					cs.resumes(c)
				}
			})
		}
	}
	all.Wait()
}

// TestLockedThreadsEndTheProcess: a handler may not wait while it keeps an OS thread. Go's runtime
// sees to that, in a process of its own here.
func TestLockedThreadsEndTheProcess(t *testing.T) {
	t.Parallel()
	const child = "UNDERSTUDY_LOCKS_A_THREAD"
	if os.Getenv(child) != "" {
		turns := new(sequencer)
		cs := &coroutines{turns: turns, settled: func() {}, acted: func() {}}
		var c *coroutine
		c = cs.starts(someone{}, func() {
			runtime.LockOSThread()
			cs.park(c, "the next turn", func() {})
		}, func(bool) {})
		cs.settle()
		return
	}
	again := exec.Command(os.Args[0], "-test.run", "^"+t.Name()+"$")
	again.Env = append(os.Environ(), child+"=1")
	const want = "OS thread locking must match"
	if out, err := again.CombinedOutput(); err == nil || !strings.Contains(string(out), want) {
		t.Errorf("the process has ended with %v, and doesn't say %q:\n%s", err, want, out)
	}
}
