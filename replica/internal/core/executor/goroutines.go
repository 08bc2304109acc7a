package executor

import (
	"sync"
	"sync/atomic"

	"github.com/understudy-rpc/understudy/internal/turn"
)

// goroutines runs the functions that a handler passes to understudy.Go, if only the primary runs
// that handler. They then need no deterministic schedule. The zero value is ready for concurrent
// use.
type goroutines struct {
	spawned  sync.WaitGroup
	panicked atomic.Pointer[error]
}

// InCoroutine implements turn.Effects. Every goroutine may perform side effects.
func (*goroutines) InCoroutine() bool { return true }

// spawn is like turn.Effects.Spawn.
func (g *goroutines) spawn(app *App, env *turn.Turn, f func()) (wait func()) {
	done := make(chan struct{})
	g.spawned.Go(func() {
		var err error
		defer close(done)
		defer func() {
			if err != nil {
				g.panicked.Store(&err)
			}
		}()
		app.protect(env, &err, f)
	})
	return func() { <-done }
}

func (g *goroutines) awaitSpawned() { g.spawned.Wait() }

// panicError returns the call's error if one of the functions has panicked, and otherwise nil.
func (g *goroutines) panicError() error {
	if err := g.panicked.Load(); err != nil {
		return *err
	}
	return nil
}
