package workload

import (
	"bytes"
	"context"
	"errors"
	"path/filepath"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/jobs"
	"github.com/understudy-rpc/understudy/bench/node"
)

// startShards starts a service with the shards s1 and s2, and returns s1, which owns all slots.
func (t *growthTrial) startShards(ctx context.Context) (s *growthService, first *growthGroup, err error) {
	if s, err = t.startService(ctx, "-shard", "s1"); err != nil {
		return nil, nil, err
	}
	if _, err := t.runCommand(ctx, "shards", "init", s.name, "--yes"); err != nil {
		return nil, nil, err
	}
	first = s.growthGroup
	return s, first, t.startGroup(ctx, s, "-shard", "s2")
}

func (t *growthTrial) measureMoves(ctx context.Context, rows int) error {
	const key = "moving"
	s, _, err := t.startShards(ctx)
	if err != nil {
		return err
	}
	err = errors.Join(s.fill(ctx, "Fill", rows), s.call(ctx, "Fill", &jobs.Batch{Queue: key, Count: 100}))
	if err != nil {
		return err
	}

	return t.repeat(ctx, "Move a slot of 100 rows", 1, 10, func(i int) error {
		to := s.name + []string{".s2", ".s1"}[i%2]
		_, err := t.runCommand(ctx, "shards", "move", s.name, to, "--key", key)
		return errors.Join(err, s.call(ctx, "Get", &jobs.Job{Queue: key}))
	})
}

func (t *growthTrial) measureRestart(ctx context.Context, rows int) error {
	s, err := t.startFilled(ctx, "Fill", rows, withJournal)
	if err != nil {
		return err
	}
	return t.measure(ctx, "Restart all replicas, per row", rows, func() error {
		if err := s.restart(ctx); err != nil {
			return err
		}
		return s.call(ctx, "Get", &jobs.Job{Queue: queueName(0)})
	})
}

// measureReplay records the CPU time of a restart beside n subscribers, until each has received a
// new event.
func (t *growthTrial) measureReplay(ctx context.Context, n int) error {
	event := &jobs.Batch{Queue: "topic", Count: 1}
	s, err := t.startService(ctx, withJournal)
	if err != nil {
		return err
	}

	calls := t.scale(20_000)
	err = inParallel(growthCallers, calls, func(_, i int) error {
		return s.call(ctx, "Put", inOwnQueue(i%growthBatch))
	})
	if err := errors.Join(err, s.call(ctx, "Append", event)); err != nil {
		return err
	}
	streams, err := t.openStreams(ctx, s, "Subscribe", n, func(int) *jobs.Job { return &jobs.Job{Queue: event.Queue} })
	if err != nil {
		return err
	}

	// The subscribers wait for their next event throughout the restart.
	received := make(chan error, n)
	for _, stream := range streams {
		t.workers.Go(func() { received <- stream.RecvMsg(new(jobs.Job)) })
	}
	return t.measure(ctx, "Restart all replicas, per logged call", calls, func() error {
		if err := s.restart(ctx); err != nil {
			return err
		}
		err := s.call(ctx, "Append", event)
		for i := 0; i < n && err == nil; i++ {
			err = <-received
		}
		return err
	})
}

func (t *growthTrial) measureMigration(ctx context.Context, rows int) error {
	s, err := t.startFilled(ctx, "Fill", rows, withJournal)
	if err != nil {
		return err
	}
	return t.measure(ctx, "Deploy a release that converts them, per row", rows, func() error {
		if err := s.restart(ctx, "-migrate"); err != nil {
			return err
		}
		return s.await(ctx, func(r node.Report) bool { return r.Migrated })
	})
}

func (t *growthTrial) measureCommands(ctx context.Context, rows int) error {
	s, err := t.startFilled(ctx, "Fill", rows)
	if err != nil {
		return err
	}

	run := func(minLines int, args ...string) func() error {
		return func() error {
			out, err := t.runCommand(ctx, args...)
			lines := bytes.Count(out, []byte("\n"))
			return errors.Join(err, cli.ErrorIf(lines < minLines, "%q printed only %d lines", args, lines))
		}
	}
	repeat := func(operation string, f func() error) error {
		return t.repeat(ctx, operation, 1, 5, func(int) error { return f() })
	}

	row := string(understudy.Key(queueName(0), 0))
	file := filepath.Join(t.dir, s.name+".snap")
	return errors.Join(
		repeat("`get` a row", run(1, "get", s.name, "rows", row)),
		repeat("`scan` 20 rows", run(20, "scan", s.name, "rows", "--limit", "20")),
		repeat("List the `tables`", run(1, "tables", s.name)),
		t.measure(ctx, "`scan` all, per row", rows, run(rows, "scan", s.name, "rows", "--limit", "0")),
		t.measure(ctx, "`snapshot save`, per row", rows, run(0, "snapshot", "save", s.name, file)),
		t.measure(ctx, "`get` from that snapshot, per row", rows, run(1, "get", "--snapshot", file, "rows", row)))
}
