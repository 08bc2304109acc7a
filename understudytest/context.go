package understudytest

import (
	"context"
	"testing"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// Context returns a context with empty tables, for unit tests that call handlers directly. It needs
// no synctest bubble. An invalid table operation fails the test when the test ends.
//
// All uses of the context form one transaction, which may access every key and write 16 MiB. An
// error from a handler therefore does not roll it back. Use [New] to test rollback, method options
// and timers.
func Context(t testing.TB, declared ...understudy.Declaration) context.Context {
	t.Helper()
	catalog, err := tables.Declare(declared...)
	if err != nil {
		t.Fatal(err)
	}
	tx := tables.New(catalog).Begin(nil)
	t.Cleanup(func() {
		if err := tx.Err(); err != nil {
			t.Errorf("invalid table operation: %v", err)
		}
	})
	return turn.WithTx(t.Context(), tx)
}
