package executor

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/crc32"
	"time"

	"github.com/understudy-rpc/understudy/internal/schema"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/locks"
	"github.com/understudy-rpc/understudy/replica/internal/slots"
)

// This file runs migrations at the primary. Each step locks keys as a turn does, and orders one
// SchemaUpdate. The start and the end lock all keys, so that no handler sees them happen. A batch
// locks the roots of its rows, and logs its writes together with the cursor. Backups never run the
// user's function, so a release may correct it while the migration is running.

// Limits of a batch. Calls for its roots wait until it is ordered.
const (
	maxBatchRows  = 256
	maxBatchBytes = 256 << 10
	// A batch begins no row after convertInterval, and fails if a row takes convertTimeout.
	convertInterval = 100 * time.Millisecond
	convertTimeout  = 10 * time.Second
)

var (
	errConvertTimeout = fmt.Errorf("the function has not returned within %v", convertTimeout)
	errMigrationQuota = errors.New("the next rows would grow a state that has reached its quota")
)

// NextMigration returns the running migration, or else the first of this release that has not
// started. It returns nil if all are done.
func (m *Machine) NextMigration() (next *pb.Migration, started bool) {
	record := m.app.record.Load()
	for _, running := range record.GetMigrations() {
		if !running.GetDone() {
			return running, true
		}
	}
	for _, declared := range m.app.Release().GetMigrations() {
		if schema.FindMigration(record, declared.GetName()) == nil {
			return declared, false
		}
	}
	return nil, false
}

// Migrate orders the next step of a result of NextMigration, and returns its entry. ctx must end
// with the primary's epoch. The calls of one epoch must follow Lead, and not overlap.
func (m *Machine) Migrate(ctx context.Context, next *pb.Migration, started bool) (orderstate.OrderNum, error) {
	l := m.leading.Load()
	if err := ctx.Err(); err != nil { // l may belong to a later epoch
		return 0, err
	}
	progress := &pb.Migration{Name: next.GetName(), Tables: next.GetTables(), After: next.GetAfter(),
		Rows: next.GetRows(), Done: len(next.GetTables()) == 0}
	b := &batch{m: m, backoff: &l.migration, update: &pb.SchemaUpdate{Migration: progress}}
	defer b.unlock()
	var err error
	if started && len(next.GetTables()) > 0 {
		err = b.convertRows(ctx)
	} else {
		_, err = b.lock(ctx, nil)
		b.update.Writes = tables.MigrationRow(next.GetName(), b.update.GetMigration().GetDone()).Writes()
	}
	if err != nil {
		return 0, err
	}
	return m.Propose(ctx, &pb.Command{Kind: &pb.Command_Schema{Schema: b.update}})
}

// MigrationTask returns the task of a result of NextMigration.
func (m *Machine) MigrationTask(next *pb.Migration) Task {
	name := crc32.Checksum([]byte(next.GetName()), castagnoli)
	return Task{Kind: MigrationTask, Method: "migration " + next.GetName(), secret: m.secret,
		details: [2]uint64{uint64(name)<<32 | uint64(len(next.GetTables())), next.GetRows()}}
}

// ErrMigrationSkipped is the error of a batch that an operator has skipped.
var ErrMigrationSkipped = ConvertError{errors.New("an operator has skipped the batch; see understudyctl skip --undo")}

// A ConvertError reports that a migration cannot convert its next rows.
type ConvertError struct{ error }

// batch is a step of a migration that has not been ordered yet.
type batch struct {
	m       *Machine
	backoff *locks.Backoff
	update  *pb.SchemaUpdate
	held    []*locks.Request
	began   time.Duration // when it acquired its first keys
}

// lock acquires keys, or all keys if they are nil. It waits only if the batch holds none yet.
func (b *batch) lock(ctx context.Context, keys []string) (ok bool, err error) {
	r := &locks.Request{Method: "migration " + b.update.GetMigration().GetName(), Keys: keys}
	if len(b.held) == 0 {
		err = b.backoff.Acquire(ctx, b.m.app.locks, r)
		b.began = b.m.app.clock()
	}
	if ok = err == nil && (len(b.held) == 0 || b.m.app.locks.TryAcquire(r)); ok {
		b.held = append(b.held, r)
	}
	return ok, err
}

func (b *batch) unlock() {
	for _, r := range b.held {
		b.m.app.locks.Release(r)
	}
}

// isFull reports whether the batch must end, given the size of the writes that it has yet to take.
func (b *batch) isFull(buffered int) bool {
	return len(b.update.GetWrites())+buffered >= maxBatchBytes ||
		len(b.held) > 0 && b.m.app.clock()-b.began >= convertInterval
}

// convertRows converts the rows that follow the cursor, until the batch is full or a root is busy.
//
// It includes released and suspended slots, which a group may yet serve. It skips those that are
// being received: the start of the migration has failed that installation.
func (b *batch) convertRows(ctx context.Context) error {
	app, progress := b.m.app, b.update.GetMigration()
	if c := schema.CheckMigration(progress, app.Release()); c != nil { // an operator has promoted this replica
		return ConvertError{errors.New(c.Text)}
	}
	table := progress.GetTables()[0]
	convert := app.catalog.Migration(progress.GetName()).Convert[table]
	var keys []string
	query := tables.Query{Table: table, After: []any{string(progress.GetAfter())}}
	for key := range app.tables.Begin(nil).Rows(query) {
		if app.slots.Get(slot.Of(key)).State == slots.Receiving {
			continue
		}
		if keys = append(keys, key); len(keys) == maxBatchRows {
			break
		}
	}
	if len(keys) == 0 {
		progress.Tables, progress.After = progress.GetTables()[1:], nil
	}
	growth, state := 0, b.m.State()
	for len(keys) > 0 && !b.isFull(0) {
		root := slot.Root(keys[0])
		locked := []string{root}
		if root == "" { // no key covers such a row
			locked = nil
		}
		if ok, err := b.lock(ctx, locked); !ok {
			return err
		}
		// The batch has no entry yet, so a random secret makes the IDs of its timers unique.
		env := turn.New(b.held[0].Method, orderstate.OrderInfo{Time: b.m.log.Now()}, []byte(rand.Text()))
		env.Tx = app.tables.Begin(locked)
		env.Tx.KeepsTTL = true
		for more := true; more; more = len(keys) > 0 && slot.Root(keys[0]) == root && !b.isFull(env.Tx.Size()) {
			key := keys[0]
			if err := b.convertRow(ctx, env, convert, key); err != nil {
				return ConvertError{fmt.Errorf("table %q row %.100q: %w", table, key, err)}
			}
			keys, progress.After, progress.Rows = keys[1:], []byte(key), progress.GetRows()+1
		}
		if growth += env.Tx.Delta().Growth; growth > 0 && state.Bytes >= state.Quota {
			return ConvertError{errMigrationQuota}
		}
		b.update.Writes = append(b.update.Writes, env.Tx.TakeWrites()...)
		if locked != nil {
			b.update.Keys = append(b.update.Keys, []byte(root))
		}
	}
	return nil
}

// convertRow runs the user's function. After a timeout it leaves it running with a failed Tx.
func (b *batch) convertRow(
	ctx context.Context, env *turn.Turn, convert func(context.Context, string) error, key string,
) error {
	ctx, cancel := context.WithTimeoutCause(ctx, convertTimeout, errConvertTimeout)
	defer cancel()
	env.Tx.Fail(b.m.app.RunIsolated(ctx, env.Method(), func() error { return convert(env.ReadContext(ctx), key) }))
	return env.Tx.Err()
}

// MigrationStatus converts to replica.MigrationStatus, which documents the fields.
type MigrationStatus struct {
	Name          string
	Started, Done bool
	Rows          uint64
	Table         string
	Blocked       string
}

// Migrations returns the status of the migrations that this release declares, without Blocked.
func (a *App) Migrations() (all []MigrationStatus) {
	record := a.record.Load()
	for _, declared := range a.catalog.Migrations {
		m := schema.FindMigration(record, declared.Name)
		s := MigrationStatus{Name: declared.Name, Started: m != nil, Done: m.GetDone(), Rows: m.GetRows()}
		if len(m.GetTables()) > 0 {
			s.Table = m.GetTables()[0]
		}
		all = append(all, s)
	}
	return all
}
