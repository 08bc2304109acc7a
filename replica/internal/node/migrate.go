package node

import (
	"errors"
	"time"

	"github.com/understudy-rpc/understudy/replica/internal/executor"
	"github.com/understudy-rpc/understudy/replica/internal/member"
)

// maxMigrationRetry caps the pause after a migration's function has failed.
const maxMigrationRetry = time.Minute

// migrationLoop runs the release's migrations until all are done or the epoch ends.
func (p *primaryLoop) migrationLoop() {
	in := p.in
	defer in.migrationBlocked.Store(nil)
	// A batch remains the guard's task while it is blocked, which would otherwise reset its count
	// of crashes.
	var task string
	leave := func() {
		if task != "" {
			in.guard.Leave(task)
		}
		task = ""
	}
	defer leave()
	for pause := time.Duration(0); !closedWithin(pause, p.primary.Ctx.Done()); {
		next, started := in.machine.NextMigration()
		if next == nil {
			return
		}
		run, err := true, error(executor.ErrMigrationSkipped)
		if started && task == "" {
			task, run = in.guard.Enter(in.machine.MigrationTask(next))
		}
		if run {
			err = p.primary.Migrate(next, started)
		}
		if err == nil {
			leave()
			in.migrationBlocked.Store(nil)
			if pause = 0; len(next.GetTables()) == 0 {
				in.log.Info("finished migration", "migration", next.GetName(), "rows", next.GetRows())
			} else if !started {
				in.log.Info("started migration", "migration", next.GetName())
			}
			continue
		}
		in.migrationBlocked.Store(&executor.MigrationStatus{Name: next.GetName(), Blocked: err.Error()})
		if !errors.As(err, new(executor.ConvertError)) || p.primary.Ctx.Err() != nil {
			pause = member.PollInterval
			continue
		}
		leave()
		pause = min(max(2*pause, time.Second), maxMigrationRetry)
		in.log.Error("migration failed; retrying", "migration", next.GetName(), "err", err, "retry_in", pause)
	}
}

// migrations returns the status of the release's migrations.
func (n *Node) migrations() []executor.MigrationStatus {
	all, in := n.app.Migrations(), n.current()
	if in == nil {
		return all
	}
	for i, blocked := 0, in.migrationBlocked.Load(); blocked != nil && i < len(all); i++ {
		if all[i].Name == blocked.Name {
			all[i].Blocked = blocked.Blocked
		}
	}
	return all
}
