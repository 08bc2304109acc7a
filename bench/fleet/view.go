package fleet

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// View holds a report from each server, polled concurrently.
type View []control.ServerReport

// View asks each server for its report.
func (f *Fleet) View(ctx context.Context) (View, error) {
	v := make(View, len(f.Servers))
	err := f.EachServer(ctx, control.Command{Do: control.DoStatus}, control.RequestTimeout,
		func(i int, e control.Event) {
			if e.Server != nil {
				v[i] = *e.Server
			}
		})
	return v, err
}

// Leader returns the index of the primary or Raft leader with the highest epoch, or -1 if there is
// none.
func (v View) Leader() int {
	leader := -1
	for i, r := range v {
		if r.Status.IsLeader && (leader < 0 || r.Status.Epoch > v[leader].Status.Epoch) {
			leader = i
		}
	}
	return leader
}

// Primary returns the leader's report. It panics if there is no leader.
func (v View) Primary() control.ServerReport { return v[v.Leader()] }

// CheckFormed returns nil if there is a leader and it counts all servers as members.
func (v View) CheckFormed() error {
	leader := v.Leader()
	if leader < 0 {
		return errors.New("no leader")
	}
	if n := v[leader].Status.Members; n != len(v) {
		return fmt.Errorf("only %d of %d servers are members", n, len(v))
	}
	return nil
}

// events returns a counter that changes whenever a server logs an event or changes its epoch.
func (v View) events() (n uint64) {
	for _, r := range v {
		n += r.Status.Events + r.Status.Epoch
	}
	return n
}

// checkExecuted returns nil if every server has executed exactly the given number of calls. Passive
// backups must instead have the same log position as the primary.
func (v View) checkExecuted(calls uint64, passive bool) error {
	leader := v.Leader()
	for i, r := range v {
		if passive && leader >= 0 && i != leader {
			if has := v[leader].Status.Ordered; r.Status.Ordered != has {
				return fmt.Errorf("server %c is at order number %d, the primary at %d", 'a'+i, r.Status.Ordered, has)
			}
			continue
		}
		if r.State.Adds != calls {
			return fmt.Errorf("server %c has executed %d calls, the callers made %d", 'a'+i, r.State.Adds, calls)
		}
	}
	return nil
}

// Await polls the servers until accept returns nil. If ctx is done first, the error includes its
// cause and accept's last error.
func (f *Fleet) Await(ctx context.Context, accept func(View) error) (View, error) {
	var lastErr error
	for {
		v, err := f.View(ctx)
		if err == nil {
			if err = accept(v); err == nil {
				return v, nil
			}
		}
		if ctx.Err() == nil || lastErr == nil { // keep the real error if this poll was merely canceled
			lastErr = err
		}
		select {
		case <-ctx.Done():
			return v, fmt.Errorf("%s: %w: %w", f.System.Name, context.Cause(ctx), lastErr)
		case <-time.After(PollInterval):
		}
		for _, p := range f.Servers {
			select {
			case <-p.Done:
				return v, p.ExitError()
			default:
			}
		}
	}
}

// Disturbed reports whether the leader changed, or a server had an event, between two views.
func Disturbed(before, after View) bool {
	return before.events() != after.events() || before.Leader() != after.Leader()
}

// checkLeader returns nil if there is a leader.
func (v View) checkLeader() error {
	return cli.ErrorIf(v.Leader() < 0, "no leader")
}

// checkConverged returns nil if all states are equal and include at least the given number of
// calls.
func (v View) checkConverged(calls uint64) error {
	for i, r := range v {
		if r.State != v[0].State || r.State.Adds < calls {
			return fmt.Errorf("server %d has %+v, the first %+v, and the client completed %d calls", i, r.State,
				v[0].State, calls)
		}
	}
	return nil
}

func (v View) haveExecutedEqually() bool {
	return !slices.ContainsFunc(v, func(r control.ServerReport) bool {
		return r.Status.Executed != v[0].Status.Executed
	})
}
