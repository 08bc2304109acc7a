package replica

import (
	"context"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// ReadContext returns a context with which code outside handlers can read this replica's tables,
// for example to export metrics. It captures the rows in constant time, blocks no calls, and keeps
// them in memory for as long as the context is referenced. Without [Tables] it returns ctx.
//
// The view is local: it may be stale or empty on a backup, and may include writes that a failover
// loses. Use a read-only method for consistent reads. Writes have no effect, and after a write or
// another invalid operation the view appears empty.
func (r *Replica) ReadContext(ctx context.Context) context.Context {
	if s, ok := r.config.State.(*tables.DB); ok {
		return turn.WithTx(ctx, s.BeginRead(nil))
	}
	return ctx
}
