package turn

import (
	"bytes"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Recorder collects the writes that a primary-only handler makes to a service's own storage. It is
// safe for concurrent use.
type Recorder struct {
	used atomic.Bool

	mu     sync.Mutex // guards the fields below, and orders the handler's changes
	free   int        // bytes
	writes [][]byte
	closed bool
}

// writeOverhead is the size charged for a write in addition to its bytes.
const writeOverhead = 32

var errCannotRecord = status.Error(codes.FailedPrecondition,
	"understudy: RecordWrite requires a running primary-only handler of a service without tables; "+
		"see replica.WithPrimaryOnly")

// NewRecorder returns a recorder that accepts limit bytes.
func NewRecorder(limit int) *Recorder { return &Recorder{free: limit} }

// Record implements understudy.RecordWrite. It fails if r is nil.
func (r *Recorder) Record(write []byte, change func() error) error {
	if r == nil {
		return errCannotRecord
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	size := len(write) + writeOverhead
	switch {
	case r.closed:
		return errCannotRecord
	case size > r.free:
		return status.Errorf(codes.ResourceExhausted,
			"understudy: recorded write needs %d bytes, but the call has only %d left", size, r.free)
	}
	r.used.Store(true)
	if err := change(); err != nil {
		return err
	}
	r.writes = append(r.writes, bytes.Clone(write))
	r.free -= size
	return nil
}

// Used reports whether the storage may have changed. It does not block.
func (r *Recorder) Used() bool { return r.used.Load() }

// Close waits for a running change, rejects later ones, and returns the writes. It is idempotent.
func (r *Recorder) Close() [][]byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closed = true
	return r.writes
}
