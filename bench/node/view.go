package node

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// A View holds the report of each replica that has been started and not killed.
type View struct {
	Reports []Report
	Primary Report        // zero if there is no primary
	CPU     time.Duration // of all reports
}

// IsFormed reports whether there is a primary, and it has all those replicas in sync.
func (v View) IsFormed() bool { return v.Primary.InSync == len(v.Reports) }

// IsReady reports whether the group has formed, and each replica is ready.
func (v View) IsReady() bool {
	return v.IsFormed() && !slices.ContainsFunc(v.Reports, func(r Report) bool { return !r.IsReady })
}

// Ask sends a command to a process. Its error includes the process's log.
func Ask[C fmt.Stringer, R any](ctx context.Context, p *process.Child[C, R], c C) (R, error) {
	r, err := p.Call(ctx, c)
	if err != nil {
		return r, fmt.Errorf("%w\n%s", err, p.Log())
	}
	return r, nil
}

// Tell sends replica i a command that has neither arguments nor a result.
func (g *Group) Tell(ctx context.Context, i int, do string) error {
	_, err := Ask(ctx, g.Replicas[i], Command{Do: do})
	return err
}

// Backups returns the indexes of the replicas other than g.Primary, in a group of the usual size.
func (g *Group) Backups() [Size - 1]int {
	return [...]int{(g.Primary + 1) % Size, (g.Primary + 2) % Size}
}

// View sends a command to one replica after another, and updates g.Primary.
func (g *Group) View(ctx context.Context, do string) (v View, _ error) {
	for i, p := range g.Replicas {
		if p == nil {
			continue
		}
		r, err := Ask(ctx, p, Command{Do: do})
		if err != nil {
			return v, err
		}

		v.Reports = append(v.Reports, r)
		v.CPU += r.CPU

		// A deposed primary may not know of its successor yet.
		if r.IsPrimary && r.Epoch >= v.Primary.Epoch {
			v.Primary = r
			g.Primary = i
		}
	}
	return v, nil
}

// Await polls the replicas until accept returns true. It fails at once if a replica has exited.
func (g *Group) Await(ctx context.Context, accept func(View) bool) (v View, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	err = process.Poll(ctx, g.Timeout, func() (err error) {
		if v, err = g.View(ctx, cmp.Or(g.Poll, DoStatus)); err != nil {
			cancel(err)
			return err
		}
		return cli.ErrorIf(!accept(v), "unexpected state of the group %s: %+v", g.Name, v.Reports)
	})
	return v, err
}
