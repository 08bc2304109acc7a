package disk

import (
	"fmt"
	"sync"
)

// failure holds a journal's first error, or errClosed. Once it is set, Pebble is no longer used.
type failure struct {
	once sync.Once
	done chan struct{}
	err  error // immutable once done is closed
}

func newFailure() *failure { return &failure{done: make(chan struct{})} }

func (f *failure) set(err error) {
	f.once.Do(func() {
		f.err = err
		close(f.done)
	})
}

// get returns the error, or nil.
func (f *failure) get() error {
	select {
	case <-f.done:
		return f.err
	default:
		return nil
	}
}

// park records err and blocks indefinitely. Pebble ignores some errors and retries others, so the
// goroutine that reports one must not return to Pebble.
func (f *failure) park(err error) {
	f.set(err)
	select {}
}

// Infof implements pebble.Logger.
func (f *failure) Infof(string, ...any) {}

// Errorf implements pebble.Logger.
func (f *failure) Errorf(string, ...any) {}

// Fatalf implements pebble.Logger. It parks instead of exiting the process. If it returned, Pebble
// would treat the failed write as durable.
func (f *failure) Fatalf(format string, args ...any) {
	for _, a := range args {
		if err, ok := a.(error); ok {
			f.park(fmt.Errorf("disk: write log: %w", err))
		}
	}
	f.park(fmt.Errorf("disk: write log: "+format, args...))
}
