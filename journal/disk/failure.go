package disk

import "sync"

// failure holds a journal's first error, or errClosed.
type failure struct {
	once sync.Once
	done chan struct{}
	err  error // immutable once done is closed
}

func newFailure() *failure { return &failure{done: make(chan struct{})} }

// set stores err and closes f.done, unless f has an error already.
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
