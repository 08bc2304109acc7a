package disk

import (
	"fmt"
	"sync"
)

// failure is the first thing that went wrong with a directory, or its end. There is no second: the
// store beneath isn't touched any more.
type failure struct {
	once sync.Once
	done chan struct{}
	err  error // constant once it has happened
}

func newFailure() *failure { return &failure{done: make(chan struct{})} }

func (f *failure) set(err error) {
	f.once.Do(func() {
		f.err = err
		close(f.done)
	})
}

// get returns it, or nil.
func (f *failure) get() error {
	select {
	case <-f.done:
		return f.err
	default:
		return nil
	}
}

// park notes a failure, and never returns. Pebble goes on after some errors as if nothing had
// happened, and retries others: so the goroutine in which it says so stops there.
func (f *failure) park(err error) {
	f.set(err)
	select {}
}

// Infof implements pebble.Logger.
func (f *failure) Infof(string, ...any) {}

// Errorf implements pebble.Logger.
func (f *failure) Errorf(string, ...any) {}

// Fatalf implements pebble.Logger. By default the process ends here. If it returned, Pebble would
// go on as if what has failed were durable.
func (f *failure) Fatalf(format string, args ...any) {
	for _, a := range args {
		if err, ok := a.(error); ok {
			f.park(fmt.Errorf("disk: the log can't be written: %w", err))
		}
	}
	f.park(fmt.Errorf("disk: the log can't be written: "+format, args...))
}
