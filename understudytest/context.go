package understudytest

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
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
// The context may access every key; use [WithKeys] for a method that has a key option. An error
// from a handler does not roll back its writes; use [New] to test that. All migrations are done, as
// in a new group.
//
// The context has a clock for [understudy.Now], which starts at the current time. It advances, and
// timers fire, only in [FireTimers].
func Context(t testing.TB, declared ...understudy.Declaration) context.Context {
	t.Helper()
	catalog, err := tables.Declare(declared...)
	if err != nil {
		t.Fatal(err)
	}
	u := &unit{db: tables.New(catalog)}
	for _, m := range catalog.Migrations {
		_ = u.db.Apply(tables.MigrationRow(m.Name, true).Writes()) // the table is declared
	}
	t.Cleanup(func() {
		for _, tx := range u.all {
			if err := tx.Err(); err != nil {
				t.Errorf("invalid table operation: %v", err)
			}
		}
	})
	nowUs := new(atomic.Int64)
	nowUs.Store(time.Now().UnixMicro())
	return WithKeys(turn.WithClock(context.WithValue(t.Context(), unitKey{}, u), nowUs))
}

// WithKeys returns a context on the tables of ctx, which must derive from [Context], for a call
// with the given keys. As in a group, it is invalid to use a row or timer that they do not cover.
// Without keys, everything is covered.
func WithKeys(ctx context.Context, keys ...string) context.Context {
	u := ctx.Value(unitKey{}).(*unit)
	tx := u.db.Begin(append([]string(nil), keys...))
	u.mu.Lock()
	defer u.mu.Unlock()
	u.all = append(u.all, tx)
	return unitContext{turn.WithTx(ctx, tx), u}
}

// maxTimerChain limits how often timers may set further ones without the clock advancing.
const maxTimerChain = 10_000

// FireTimers advances the clock of a context from [Context] by d. On the way it fires each timer at
// its time, including those that the handlers set, and deletes the rows whose TTL ends. A handler
// has the keys of the call that set its timer.
//
// It stops at the first error of a handler and returns it. That timer is neither rolled back nor
// retried. It also fails if handlers set a timer that is already due 10,000 times in a row.
func FireTimers(ctx context.Context, d time.Duration) error {
	u := ctx.Value(unitKey{}).(*unit)
	nowUs := turn.ClockFromContext(ctx)
	endUs := nowUs.Load() + max(d, 0).Microseconds()
	for chain := 0; ; chain++ {
		timers, dueUs := u.nextTimers()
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
		for _, r := range timers {
			if err := u.fire(ctx, r); err != nil {
				return err
			}
		}
	}
}

// unit holds the tables of a unit test, with one transaction for each context.
type unit struct {
	db *tables.DB

	mu      sync.Mutex
	all     []*tables.Tx
	current *tables.Tx // the only one that may have buffered writes, or nil
}

type unitKey struct{}

// use commits the writes of the current transaction, unless that is tx.
func (u *unit) use(tx *tables.Tx) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.current != nil && u.current != tx {
		_ = u.db.Apply(u.current.TakeWrites()) // the transaction has validated them
	}
	u.current = tx
}

// nextTimers returns the earliest timers, and their common time.
func (u *unit) nextTimers() (next []tables.Row, dueUs int64) {
	u.use(nil)
	for r := range u.db.All(tables.IsTimerTable) {
		if due := tables.DecodeTimer(r.Value).GetDueUs(); next == nil || due < dueUs {
			next = []tables.Row{r}
			dueUs = due
		} else if due == dueUs {
			next = append(next, r)
		}
	}
	slices.SortFunc(next, tables.CompareRows)
	return next, dueUs
}

// fire fires a timer, unless it has been replaced or canceled.
func (u *unit) fire(ctx context.Context, r tables.Row) error {
	u.use(nil)
	if !u.db.IsCurrent(r) {
		return nil
	}
	var keys []string
	for _, key := range tables.DecodeTimer(r.Value).GetKeys() {
		keys = append(keys, string(key))
	}
	ctx = WithKeys(ctx, keys...)
	tx := turn.TxFromContext(ctx)
	tx.TakeTimer(r.Table, r.Key)
	name, key := tables.TimerOf(r.Table, r.Key)
	if name == "" {
		return nil
	}
	err := u.db.Catalog().Timers[name](ctx, key)
	return cmp.Or(tx.Err(), err)
}

// unitContext makes its transaction the current one whenever a table looks it up.
type unitContext struct {
	context.Context
	unit *unit
}

// Value implements context.Context.
func (c unitContext) Value(key any) any {
	v := c.Context.Value(key)
	if tx, ok := v.(*tables.Tx); ok {
		c.unit.use(tx)
	}
	return v
}
