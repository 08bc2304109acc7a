package understudytest

import (
	"context"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// Context returns a context with empty tables, for unit tests that call handlers directly. It needs
// no synctest bubble. An invalid table operation fails the test when the test ends.
//
// All uses of the context form one transaction, which may access every key and write 16 MiB. An
// error from a handler therefore does not roll it back. Use [New] to test rollback and method
// options. Timers fire only in [FireTimers]. All migrations are done, as in a new group.
func Context(t testing.TB, declared ...understudy.Declaration) context.Context {
	t.Helper()
	catalog, err := tables.Declare(declared...)
	if err != nil {
		t.Fatal(err)
	}
	tx := tables.New(catalog).Begin(nil)
	for _, m := range catalog.Migrations {
		tx.PutRow(tables.MigrationRow(m.Name, true))
	}
	t.Cleanup(func() {
		if err := tx.Err(); err != nil {
			t.Errorf("invalid table operation: %v", err)
		}
	})
	return turn.WithTx(t.Context(), tx)
}

// FireTimers fires the timers of a context from [Context] that are due within d from now, earliest
// first, and deletes the rows whose TTL ends by then. It does not advance the clock, and does not
// fire timers that these handlers set. It returns the first error of a handler, whose timer is
// neither rolled back nor retried.
func FireTimers(ctx context.Context, d time.Duration) error {
	return turn.TxFromContext(ctx).FireTimers(ctx, time.Now().Add(d).UnixMicro())
}
