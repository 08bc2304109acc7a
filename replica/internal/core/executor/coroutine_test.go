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

// Goroutines started with the go statement may park at any time, and the handler may return or call
// runtime.Goexit at any time. Every turn and every goroutine must still finish.
func TestUnmanagedGoroutinesCannotBlockTurn(t *testing.T) {
	t.Parallel()
	turns := new(sequencer)
	cs := &scheduler{turns: turns, afterLateExit: func() {}, afterRun: func(*coroutine) {}}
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
			defer turns.free()
			f()
			cs.runAll()
		}
		turn(func() { c = cs.spawn(fakeOwner{}, f, func(bool) {}) })
		for over := false; !over; {
			turn(func() {
				over = c.done
				if parked && !over {
					parked = false
					cs.wake(c)
				}
			})
		}
	}
	all.Wait()
}

// The Go runtime aborts the process in this case, so the test runs in a subprocess.
func TestParkingWithLockedOSThreadIsFatal(t *testing.T) {
	t.Parallel()
	const child = "UNDERSTUDY_LOCKS_A_THREAD"
	if os.Getenv(child) != "" {
		turns := new(sequencer)
		cs := &scheduler{turns: turns, afterLateExit: func() {}, afterRun: func(*coroutine) {}}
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
		t.Errorf("subprocess exited with %v, want a failure containing %q:\n%s", err, want, out)
	}
}
