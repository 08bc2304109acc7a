package understudytest

import (
	"context"
	"fmt"
	"sync/atomic"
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
// options. All migrations are done, as in a new group.
//
// The context has a clock for [understudy.Now], which starts at the current time. It advances, and
// timers fire, only in [FireTimers].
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
	nowUs := new(atomic.Int64)
	nowUs.Store(time.Now().UnixMicro())
	return turn.WithClock(turn.WithTx(t.Context(), tx), nowUs)
}

// maxTimerChain limits how often timers may set further ones without the clock advancing.
const maxTimerChain = 10_000

// FireTimers advances the clock of a context from [Context] by d. On the way it fires each timer at
// its time, including those that the handlers set, and deletes the rows whose TTL ends.
//
// It stops at the first error of a handler and returns it. That timer is neither rolled back nor
// retried. It also fails if handlers set a timer that is already due 10,000 times in a row.
func FireTimers(ctx context.Context, d time.Duration) error {
	tx, nowUs := turn.TxFromContext(ctx), turn.ClockFromContext(ctx)
	endUs := nowUs.Load() + max(d, 0).Microseconds()
	for chain := 0; ; chain++ {
		timers, dueUs := tx.NextTimers()
		switch {
		case len(timers) == 0 || dueUs > endUs:
			nowUs.Store(endUs)
			return nil
		case dueUs > nowUs.Load():
			nowUs.Store(dueUs)
			chain = 0
		case chain == maxTimerChain:
			name, key := tables.TimerOf(timers[0].Table, timers[0].Key)
			return fmt.Errorf("understudytest: timer %q of key %q keeps the clock from advancing; "+
				"set it to a time after understudy.Now", name, key)
		}
		if err := tx.FireTimers(ctx, timers); err != nil {
			return err
		}
	}
}
