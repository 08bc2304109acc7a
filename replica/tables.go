package replica

import (
	"cmp"
	"context"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// ReadContext returns a context with which code outside handlers can read this replica's tables,
// for example to export metrics. It captures the rows in constant time, blocks no calls, and keeps
// them in memory for as long as the context is referenced. Without [Tables] it returns ctx.
//
// The view is local: it may be stale or empty on a backup, and may include writes that a failover
// loses. Use a read-only method for consistent reads.
//
// An invalid operation, such as a write or a read of another shard's key, fails the view. It then
// appears empty, the replica logs the error, and the context's Err method returns it. Check Err
// after reading; the Done channel does not report such a failure.
func (r *Replica) ReadContext(ctx context.Context) context.Context {
	s, ok := r.config.State.(*tables.DB)
	if !ok {
		return ctx
	}
	tx := s.BeginRead(nil)
	tx.OnFail = r.node.ReportInvalidRead
	return readContext{turn.WithTx(ctx, tx), tx}
}

type readContext struct {
	context.Context
	tx *tables.Tx
}

// Err implements context.Context.
func (c readContext) Err() error { return cmp.Or(c.tx.Err(), c.Context.Err()) }
