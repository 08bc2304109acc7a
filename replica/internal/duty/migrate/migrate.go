// Package migrate runs the migrations of a release at the primary.
//
// [Duty.Run] performs one step at a time (migrate.go). A step locks keys as a turn does, and
// proposes one SchemaUpdate (batch.go). The start and the end of a migration lock all keys, so that
// no handler sees them happen. Each step between them converts a batch of rows: it locks their
// roots, and logs their writes together with the cursor.
//
// No turn thus writes the old form after the start, no call changes a row during its conversion,
// and a successor converts no row twice. A step leaves the lock queue while a slow call holds a key
// that it needs. Later calls queue behind the step, so one stuck call would otherwise stop all
// writes.
//
// Package executor applies the update on every replica. Backups never run the user's function, so a
// release may correct it while the migration is running.
package migrate

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/schema"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/locks"
)

// maxRetryInterval caps the pause after a migration's function has failed.
const maxRetryInterval = time.Minute

// errSkipped is the error of a batch that an operator has skipped.
var errSkipped = convertError{errors.New("an operator has skipped the batch; see understudyctl skip --undo")}

// Duty runs a replica's migrations whenever it is the primary. The zero value is ready to use, and
// it is safe for concurrent use.
type Duty struct {
	blocked atomic.Pointer[Status] // the name of the migration that waits and the reason, or nil
}

// Run performs the migrations, one log entry (a step) at a time, until all are done or the epoch of
// pr ends. pr must have started serving.
//
// The user's function may crash the process. guard counts the crashes between entering and leaving
// a batch of rows, and lets an operator skip that batch.
func (d *Duty) Run(pr *member.Primary, guard executor.Guard) {
	m := pr.Member()
	r := &runner{pr: pr, guard: guard}
	defer d.blocked.Store(nil)
	defer r.leaveGuard()

	var pause time.Duration
	for sleep(pr.Ctx, pause) {
		next, started := nextMigration(m.Executor.App())
		if next == nil {
			return
		}

		err := r.step(next, started)
		if err == nil {
			r.leaveGuard()
			d.blocked.Store(nil)
			pause = 0
			if len(next.GetTables()) == 0 { // no table was left, so this step was the last
				m.Log.Info("finished migration", "migration", next.GetName(), "rows", next.GetRows())
			} else if !started {
				m.Log.Info("started migration", "migration", next.GetName())
			}
			continue
		}

		// Most errors only mean that the step must wait, for example for its keys or for replicas
		// that lack the migration, or that the epoch has ended. Poll without logging an error.
		d.blocked.Store(&Status{Name: next.GetName(), Blocked: err.Error()})
		if !errors.As(err, new(convertError)) || pr.Ctx.Err() != nil {
			// Do not leave the guard, which would forget the crashes of this unfinished batch.
			pause = member.PollInterval
			continue
		}

		// The rows cannot be converted, which usually takes an operator or a new release. Back off,
		// because each attempt locks keys that calls may need.
		r.leaveGuard()
		pause = min(max(2*pause, time.Second), maxRetryInterval)
		m.Log.During(logs.MigrationFailing).Error(
			"migration failed; retrying", "migration", next.GetName(), "err", err, "retry_in", pause)
	}
}

// sleep waits for d. It returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}

// nextMigration returns the running migration, or else the first of this release that has not
// started. It returns nil if all are done.
func nextMigration(app *executor.App) (next *pb.Migration, started bool) {
	record := app.SchemaRecord()
	for _, running := range record.GetMigrations() {
		if !running.GetDone() {
			return running, true
		}
	}
	for _, declared := range app.Release().GetMigrations() {
		if schema.FindMigration(record, declared.GetName()) == nil {
			return declared, false
		}
	}
	return nil, false
}

// runner holds what the steps of one epoch share.
type runner struct {
	pr      *member.Primary
	guard   executor.Guard
	guardID string // of the batch that the guard has admitted, or ""
	backoff locks.Backoff
}

// step performs the next step of a result of nextMigration, and waits until it is stable.
func (r *runner) step(next *pb.Migration, started bool) error {
	// The user's function may crash the process. The guard counts such crashes, and lets an
	// operator skip the batch. A batch that had to wait has entered the guard already.
	if started && r.guardID == "" {
		id, run := r.guard.Enter(r.pr.Member().Executor.MigrationExecution(next))
		r.guardID = id
		if !run {
			return errSkipped
		}
	}

	if err := r.pr.AwaitWritable(r.pr.Ctx); err != nil {
		return err
	}

	// A migration starts only if all replicas declare it, and from then on no other may join.
	if !started {
		if err := r.pr.AnnounceMigration(next); err != nil {
			return err
		}
	}

	k, err := r.propose(next, started)
	if err != nil {
		return err
	}
	return r.pr.AwaitStable(r.pr.Ctx, k)
}

// propose prepares a step and appends it to the log. It holds the keys of the step until then.
func (r *runner) propose(next *pb.Migration, started bool) (orderstate.OrderNum, error) {
	ctx := r.pr.Ctx
	m := r.pr.Member()
	if err := ctx.Err(); err != nil { // a backup must not lock keys or run the user's function
		return 0, err
	}
	b := &batch{m: m, app: m.Executor.App(), backoff: &r.backoff, space: m.Executor.NewReservation()}
	defer b.unlock()
	if err := b.prepare(ctx, next, started); err != nil {
		return 0, err
	}
	return r.pr.Propose(ctx, &pb.Command{Kind: &pb.Command_Schema{Schema: b.update}})
}

// leaveGuard ends the guard's execution, if there is one.
func (r *runner) leaveGuard() {
	if r.guardID != "" {
		r.guard.Leave(r.guardID)
		r.guardID = ""
	}
}

// Status converts to replica.MigrationStatus, which documents the fields.
type Status struct {
	Name          string
	Started, Done bool
	Rows          uint64
	Table         string
	Blocked       string
}

// Status describes the migrations that the release of app declares, in any role.
func (d *Duty) Status(app *executor.App) []Status {
	var all []Status
	record := app.SchemaRecord()
	blocked := d.blocked.Load()
	for _, declared := range app.Catalog().Migrations {
		m := schema.FindMigration(record, declared.Name)
		s := Status{Name: declared.Name, Started: m != nil, Done: m.GetDone(), Rows: m.GetRows()}
		if len(m.GetTables()) > 0 {
			s.Table = m.GetTables()[0]
		}
		if blocked != nil && blocked.Name == s.Name {
			s.Blocked = blocked.Blocked
		}
		all = append(all, s)
	}
	return all
}
