package executor

import (
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"testing"
)

type fakeOwner struct{}

func (fakeOwner) method() *string { return new(string) }
func (fakeOwner) isAborted() bool { return false }

// A handler's own goroutines, begun with the go statement, park when they like, and the handler
// ends when it likes, also by runtime.Goexit. Whatever they do, each turn ends, and so do they.
func TestUnmanagedGoroutinesCannotBlockTurn(t *testing.T) {
	t.Parallel()
	turns := new(sequencer)
	cs := &scheduler{turns: turns, afterLateExit: func() {}, afterRun: func() {}}
	var all sync.WaitGroup
	for round := range 3000 {
		parked := false
		var c *coroutine
		park := func() bool { return cs.park(c, "the next turn", func() { parked = true }) }
		f := func() {
			for range round % 4 {
				all.Go(func() {
					for range round % 7 {
						park()
					}
				})
			}
			for range round % 5 {
				park()
			}
			if round%3 == 0 {
				runtime.Goexit()
			}
		}
		turn := func(f func()) {
			if err := turns.acquire(t.Context()); err != nil {
				t.Fatal(err)
			}
			defer turns.release()
			f()
			cs.runAll()
		}
		turn(func() { c = cs.spawn(fakeOwner{}, f, func(bool) {}) })
		for over := false; !over; {
			turn(func() {
				if over = c.done; parked && !over {
					parked = false
					cs.wake(c)
				}
			})
		}
	}
	all.Wait()
}

// TestLockedThreadsEndTheProcess: a handler may not wait while it keeps an OS thread. Go's runtime
// sees to that, in a process of its own here.
func TestParkingWithLockedOSThreadIsFatal(t *testing.T) {
	t.Parallel()
	const child = "UNDERSTUDY_LOCKS_A_THREAD"
	if os.Getenv(child) != "" {
		turns := new(sequencer)
		cs := &scheduler{turns: turns, afterLateExit: func() {}, afterRun: func() {}}
		var c *coroutine
		c = cs.spawn(fakeOwner{}, func() {
			runtime.LockOSThread()
			cs.park(c, "the next turn", func() {})
		}, func(bool) {})
		cs.runAll()
		return
	}
	cmd := exec.Command(os.Args[0], "-test.run", "^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), child+"=1")
	const want = "OS thread locking must match"
	if out, err := cmd.CombinedOutput(); err == nil || !strings.Contains(string(out), want) {
		t.Errorf("the process has ended with %v, and doesn't say %q:\n%s", err, want, out)
	}
}
