package mirror

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/journal/archive"
)

// requestTimeout limits a request to the sink for its position, a listing, and each read from an
// object.
const requestTimeout = time.Minute

var errStalled = errors.New("the store has not responded in time")

// timedStore is a store whose reads fail if they stall. Otherwise one dead connection would stop
// the mirror.
type timedStore struct{ archive.Store }

// List implements archive.Store.
func (s timedStore) List(ctx context.Context, dir string) ([]string, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, requestTimeout, errStalled)
	defer cancel()
	return s.Store.List(ctx, dir)
}

// Get implements archive.Store. The timeout applies to the request and to each Read separately, so
// that a large download may take any time as long as it progresses.
func (s timedStore) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(requestTimeout, func() { cancel(errStalled) })
	defer timer.Stop()

	object, err := s.Store.Get(ctx, name)
	if err != nil {
		cancel(nil)
		return nil, err
	}
	return &timedObject{object: object, timer: timer, cancel: cancel}, nil
}

// timedObject is a download that is canceled if one Read takes longer than requestTimeout.
type timedObject struct {
	object io.ReadCloser
	timer  *time.Timer // cancels the download
	cancel context.CancelCauseFunc
}

// Read implements io.Reader.
func (o *timedObject) Read(b []byte) (int, error) {
	// The timer runs only during a Read, so that a slow caller does not look like a stalled store.
	o.timer.Reset(requestTimeout)
	defer o.timer.Stop()
	return o.object.Read(b)
}

// Close implements io.Closer.
func (o *timedObject) Close() error {
	defer o.cancel(nil)
	return o.object.Close()
}
