package archive

import (
	"context"
	"fmt"
	"io"
	"time"
)

// Store is an object store, such as an S3 bucket or a directory. It must be safe for concurrent
// use, and its methods must return when their context ends.
//
// Names are relative paths with slashes, whose elements consist of ASCII letters, digits, '.', '_'
// and '-'. No name is written twice, so a Store needs no conditional write.
type Store interface {
	// Put stores the content of r atomically. size is its length in bytes, or -1 if unknown;
	// such an object may not fit in memory. If r returns any error but io.EOF, Put stores nothing.
	// After another failure the whole object may exist.
	Put(ctx context.Context, name string, r io.Reader, size int64) error
	// Get opens an object. If there is none, the error wraps fs.ErrNotExist.
	Get(ctx context.Context, name string) (io.ReadCloser, error)
	// List returns the direct children of dir, relative to it and in any order. dir is empty or
	// ends with a slash, as does the name of each subdirectory. It may list empty subdirectories.
	// A missing dir has no children.
	List(ctx context.Context, dir string) ([]string, error)
	// Delete removes an object. It returns nil if there is none.
	Delete(ctx context.Context, name string) error
}

const (
	requestTimeout = 15 * time.Second
	// minRate extends the timeout of a transfer, in bytes per second.
	minRate = 64 << 10
	// stallTimeout is how long the transfer of a base may make no progress. An S3 client reads
	// nothing while it sends a part of many megabytes.
	stallTimeout = 5 * time.Minute
)

// timeoutStore gives every request a timeout, so that one dead connection cannot stop the uploads.
type timeoutStore struct{ store Store }

// Put implements Store. Its timeout grows with the size of the object.
func (s timeoutStore) Put(ctx context.Context, name string, r io.Reader, size int64) error {
	// No fixed timeout fits an object of unknown size, so only a stall ends its upload.
	if size < 0 {
		ctx, watched := watchTransfer(ctx)
		defer watched.stop()
		watched.r = io.NopCloser(r)
		return s.store.Put(ctx, name, watched, size)
	}

	ctx, cancel := context.WithTimeout(ctx, requestTimeout+time.Duration(size/minRate)*time.Second)
	defer cancel()
	return s.store.Put(ctx, name, r, size)
}

// Get implements Store. The size of the object is unknown, so the download has no fixed timeout. It
// is canceled if it stalls, and closing the result stops the timer.
func (s timeoutStore) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	ctx, watched := watchTransfer(ctx)
	r, err := s.store.Get(ctx, name)
	if err != nil {
		watched.stop()
		return nil, err
	}
	watched.r = r
	return watched, nil
}

// List implements Store.
func (s timeoutStore) List(ctx context.Context, dir string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*requestTimeout) // it may take several requests
	defer cancel()
	return s.store.List(ctx, dir)
}

// Delete implements Store.
func (s timeoutStore) Delete(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return s.store.Delete(ctx, name)
}

// watchedTransfer cancels its context if it is not read for stallTimeout.
type watchedTransfer struct {
	r      io.ReadCloser
	timer  *time.Timer
	cancel context.CancelCauseFunc
}

// watchTransfer returns the context for a transfer, and the watchedTransfer that cancels it. The
// caller must set the field r, and finally call stop or Close.
func watchTransfer(ctx context.Context) (context.Context, *watchedTransfer) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(stallTimeout, func() { cancel(fmt.Errorf("no progress for %v", stallTimeout)) })
	return ctx, &watchedTransfer{timer: timer, cancel: cancel}
}

// Read implements io.Reader. Each call counts as progress, and restarts the timer.
func (t *watchedTransfer) Read(b []byte) (int, error) {
	t.timer.Reset(stallTimeout)
	return t.r.Read(b)
}

// Close implements io.Closer.
func (t *watchedTransfer) Close() error {
	defer t.stop()
	return t.r.Close()
}

// stop ends the watch: it stops the timer, and releases the transfer's context.
func (t *watchedTransfer) stop() {
	t.timer.Stop()
	t.cancel(nil)
}
