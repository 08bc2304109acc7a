package understudy

import (
	"context"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A Timer calls a handler at a later time, separately for each key. Like a [Table] it holds no
// data, is usually a package variable, and is safe for concurrent use.
//
// A pending timer is a row. It commits or rolls back with the call that sets it, moves with its key
// between shards, and fires once even across failovers. It has no payload; keep that in a table
// under the same key. In a service without tables, Set and Cancel take effect even if the call
// fails.
//
// An invalid operation fails the call as with a Table: one of the call's keys must cover the key,
// and the timer must be registered with the replica. A call without keys may also use the empty
// key. That timer belongs to the group, and never moves to another shard.
//
// Set and Cancel panic unless ctx derives from the context of a handler or from
// understudytest.Context. Without tables they also panic in a read-only method.
type Timer struct{ name string }

// NewTimer declares a timer. The name identifies its rows, so it must stay the same across versions
// of the service. NewTimer panics if the name is not valid for a table; see [NewTable].
func NewTimer(name string) *Timer {
	if err := tables.CheckTable(name); err != nil || tables.IsReserved(name) {
		panic(fmt.Sprintf("understudy: NewTimer: %q is not a valid name; see NewTable", name))
	}
	return &Timer{name}
}

// Handle returns the declaration that makes f the timer's handler. Pass it to replica.Tables or to
// replica.RegisterTimers.
//
// f runs on every replica, in a turn that holds the keys of the call that set the timer. It may do
// whatever a unary handler may, including setting the timer again. No client can call it, and no
// interceptor wraps it.
//
// If f fails or panics, it is rolled back and retried after 1 s. The delay doubles up to an hour,
// and its side effects keep their [IdempotencyKey]. After 20 attempts the timer becomes a dead
// letter, which an operator can retry or discard. It does so at once if a retry could repeat work:
// if the service has no tables, a nested call may have been executed, or two side effects had the
// same name. Set and Cancel replace a dead letter too.
func (t *Timer) Handle(f func(ctx context.Context, key string) error) Declaration {
	return declaration(func(c *tables.Catalog) error { return c.AddTimer(t.name, f) })
}

// Set makes the timer fire for key at the given time, instead of any time that was set earlier.
// Derive the time from [Now].
//
// A timer fires at most about 25 ms late unless it has to wait: for its keys, for earlier timers,
// or for a group that is unavailable. Timers that hold the same keys fire in the order of their
// times, and then of their names and keys.
func (t *Timer) Set(ctx context.Context, key string, at time.Time) {
	const maxSeconds = 1 << 42 // about 140,000 years; UnixMicro would overflow soon after
	row := &pb.Timer{DueUs: min(max(at.Unix(), -maxSeconds), maxSeconds)*1e6 + int64(at.Nanosecond()/1e3)}
	if current := turn.FromContext(ctx); current != nil {
		row.SetBy = uint64(current.OrderNum())
		row.Id = current.ID()
	}
	t.set(ctx, key, row)
}

// Cancel removes the timer of key, if it has one. Once the call has committed, the handler does not
// run, even if the timer was already due.
func (t *Timer) Cancel(ctx context.Context, key string) { t.set(ctx, key, nil) }

func (t *Timer) set(ctx context.Context, key string, row *pb.Timer) {
	if tx := turn.TxFromContext(ctx); tx != nil {
		tx.SetTimer(t.name, key, row)
	} else if current := turn.FromContext(ctx); current != nil && current.Effects != nil {
		current.Effects.Transact(func(tx *tables.Tx) { tx.SetTimer(t.name, key, row) })
	} else {
		panic(fmt.Sprintf("understudy: timer %q needs the context of a handler that may write; "+
			"in a unit test, use understudytest.Context", t.name))
	}
}

// A PutOption sets how long [Table.Put] keeps a row. Without one, the row stays until it is
// deleted. If there are several, the last applies.
type PutOption struct {
	ttl       time.Duration
	set, keep bool
}

// TTL deletes the row once d has passed since [Now], unless it is written again. A timer deletes
// it, so it stays visible until that has fired; see [Timer.Set].
func TTL(d time.Duration) PutOption { return PutOption{ttl: d, set: true} }

// KeepTTL leaves the time at which the row expires unchanged, if it has one.
func KeepTTL() PutOption { return PutOption{keep: true} }
