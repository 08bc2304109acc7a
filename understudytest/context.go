package understudytest

import (
	"cmp"
	"context"
	"crypto/rand"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// Context returns a context with empty tables, for unit tests. It needs no synctest bubble. All
// migrations are done, as in a new group. Use [Dial] to run calls on the tables as a group would.
//
// The test can also use the context itself, to prepare or inspect rows, or to call a function that
// is not a method. Such use may access every key, unless it follows [RestrictToKeys], and is never
// rolled back. An invalid table operation then fails the test when the test ends.
//
// The context has a clock for [understudy.Now], which starts at the current time. It advances, and
// timers fire, only in [FireTimers].
func Context(t testing.TB, declared ...understudy.Declaration) context.Context {
	t.Helper()
	catalog, err := tables.Declare(declared...)
	if err != nil {
		t.Fatal(err)
	}
	u := &unit{t: t, declared: declared, db: tables.New(catalog), secret: []byte(rand.Text())}
	u.timers.feed = u.db.Follow(tables.IsTimerTable)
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
	u.nowUs.Store(time.Now().UnixMicro())
	return RestrictToKeys(turn.WithClock(context.WithValue(t.Context(), unitKey{}, u), &u.nowUs))
}

// RestrictToKeys returns a context on the tables of ctx, which must derive from [Context], that is
// restricted to the given keys. As in a group, it is invalid to use a row or timer that they do not
// cover. Without keys, everything is covered.
func RestrictToKeys(ctx context.Context, keys ...understudy.Path) context.Context {
	var covering []string
	for _, key := range keys {
		covering = append(covering, string(key))
	}

	u := ctx.Value(unitKey{}).(*unit)
	tx := u.db.Begin(covering)
	u.mu.Lock()
	defer u.mu.Unlock()
	u.all = append(u.all, tx)
	return unitContext{turn.WithTx(ctx, tx), u}
}

// unit holds the tables of a unit test, with one transaction for each context.
type unit struct {
	t        testing.TB
	declared []understudy.Declaration
	db       *tables.DB
	nowUs    atomic.Int64
	secret   []byte // seeds understudy.Rand
	timers   timerQueue

	running   sync.Mutex          // held during a call, so that calls run one at a time
	orderNum  orderstate.OrderNum // of the latest call; guarded by running
	scheduler unitScheduler       // guarded by running

	mu      sync.Mutex
	all     []*tables.Tx
	current *tables.Tx // the only one that may have buffered writes, or nil
}

type unitKey struct{}

// use makes tx, which may be nil, the current transaction, and commits the writes of the previous
// one. It also commits those of tx before they reach the limit for one call, because a test may
// write any amount. That has to wait for scans, which would otherwise observe their own writes.
func (u *unit) use(tx *tables.Tx) {
	u.mu.Lock()
	defer u.mu.Unlock()

	if u.current != nil {
		commitsEarly := u.current == tx && tx.Size() > tables.MaxWrites/4 && !tx.IsScanning()
		if u.current != tx || commitsEarly {
			_ = u.db.Apply(u.current.TakeWrites()) // the transaction has validated them
		}
	}
	u.current = tx
}

// run executes a handler as one call. It commits the handler's writes unless the handler returns an
// error, panics or performs an invalid table operation.
func (u *unit) run(name string, begin func() *tables.Tx, handler func(*turn.Turn) error) (err error) {
	u.runStreams() // the test may have canceled a stream
	defer u.runStreams()

	u.running.Lock()
	defer u.running.Unlock()
	u.use(nil)
	u.orderNum++
	env := turn.New(name, orderstate.OrderInfo{OrderNum: u.orderNum, Time: u.nowUs.Load()}, u.secret)
	env.Protocol = wire.Protocol
	env.Tx = begin()
	defer env.Tx.End()
	defer func() {
		if p := recover(); p != nil {
			u.t.Logf("%s panicked: %v\n%s", name, p, debug.Stack())
			err = cmp.Or(env.Tx.Err(), status.Errorf(codes.Internal, "understudy: %s panicked", name))
		}
	}()
	err = handler(env)
	if err := cmp.Or(env.Tx.Err(), err); err != nil {
		return err
	}
	return u.db.Apply(env.Tx.TakeWrites())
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
