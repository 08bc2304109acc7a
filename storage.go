package understudy

import (
	"context"

	"github.com/understudy-rpc/understudy/internal/turn"
)

// RecordWrite makes a change to a service's own storage from a primary-only handler. It calls
// change and, if that returns nil, replicates write, which describes the change in an encoding of
// the service's choice. Backups pass write to the service's ApplyWrite method; see
// replica.WriteApplier. If change fails or panics, it must leave the storage unmodified.
//
// Writes are not rolled back: they are replicated even if the handler later fails or panics. The
// handler's goroutines may call RecordWrite concurrently. Their changes run one at a time, in the
// order in which backups apply them, so change must not call RecordWrite itself.
//
// RecordWrite returns the error of change. Without calling change, it returns ResourceExhausted if
// the call's writes would exceed 16 MiB or half of the log's memory limit, and FailedPrecondition
// in any other kind of handler or after the handler has returned. If ctx does not derive from a
// handler's context, as in an unreplicated server, it only calls change.
//
// A read-only stream's Send waits for the running write, and fails with Aborted after 3 s, so hold
// no lock of the storage during it.
func RecordWrite(ctx context.Context, write []byte, change func() error) error {
	t := turn.FromContext(ctx)
	if t == nil {
		return change()
	}
	return t.Writes.Record(write, change)
}
