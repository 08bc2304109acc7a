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
	panicked atomic.Pointer[error]

	// A sync.WaitGroup could panic, because a goroutine that outlives the handler may call spawn
	// during awaitSpawned.
	mu      sync.Mutex
	spawned []chan struct{} // each is closed when its function has returned
}

// InCoroutine implements turn.Effects. Every goroutine may perform side effects.
func (*goroutines) InCoroutine() bool { return true }

// spawn implements understudy.Go. It runs f in a new goroutine, and returns a function that waits
// for f to return. A panic of f is stored in g.panicked, where it fails the call and not the
// process. env is the environment of the handler.
func (g *goroutines) spawn(app *App, env *turn.Turn, f func()) (wait func()) {
	done := make(chan struct{})
	g.mu.Lock()
	g.spawned = append(g.spawned, done)
	g.mu.Unlock()

	go func() {
		// protect sets err after a panic or runtime.Goexit. It never returns after Goexit, so the
		// rest is deferred. err is stored before done is closed, so that a waiter sees it.
		var err error
		defer close(done)
		defer func() {
			if err != nil {
				g.panicked.Store(&err)
			}
		}()
		app.protect(env, &err, f)
	}()
	return func() { <-done }
}

// awaitSpawned waits for all functions passed to spawn, including those that they spawn meanwhile.
func (g *goroutines) awaitSpawned() {
	for {
		g.mu.Lock()
		spawned := g.spawned
		g.spawned = nil
		g.mu.Unlock()

		if len(spawned) == 0 {
			return
		}
		for _, done := range spawned {
			<-done
		}
	}
}

// panicError returns the call's error if one of the functions has panicked, and otherwise nil.
func (g *goroutines) panicError() error {
	if err := g.panicked.Load(); err != nil {
		return *err
	}
	return nil
}
