package workload

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/system"
)

const (
	fewSessions  = 4
	manySessions = 1000
	// Per-attempt timeouts of a Raft system's client. The default matches Understudy's heartbeat
	// timeout, and the tight one matches the tight election timeout.
	attemptTimeout      = 500 * time.Millisecond
	tightAttemptTimeout = system.TightElection

	maxFailedTrials = 3 // per case
)

var (
	killed  = fleet.Fault{Name: "kill -9", Sessions: fewSessions}
	stopped = fleet.Fault{Name: "SIGSTOP", Stop: true, Sessions: fewSessions}
)

// failoverCase is a series of trials of one fault against one system.
type failoverCase struct {
	fleet.Fault
	system  string
	tight   bool
	runs    int
	program string // executable of the processes; empty for this one

	trials []fleet.Trial
	notes  []string
}

func (c *failoverCase) label() string {
	if c.tight {
		return c.system + ", tight"
	}
	return c.system
}

func (c *failoverCase) config() fleet.Config {
	cfg := fleet.Config{Replicas: 3, Request: 100, Deadline: fleet.GapBound, Sessions: c.Sessions,
		Think:   fleet.GapThink,
		Attempt: attemptTimeout, Tight: c.tight, Program: c.program}
	if c.tight {
		cfg.Attempt = tightAttemptTimeout
	}
	return cfg
}

// measurePause kills the primary of a new group, and returns the slowest call in milliseconds. It
// returns an error if a call fails. An empty program means the current executable.
func measurePause(ctx context.Context, name, program string, progress io.Writer) (float64, error) {
	c := &failoverCase{Fault: killed, system: name, runs: 1, program: program}
	if err := withEtcd(ctx, func(etcd string) error { return c.runOn(ctx, etcd, progress) }); err != nil {
		return 0, err
	}

	pauses, err := c.pauses()
	if err != nil {
		return 0, err
	}
	return pauses[0], nil
}

// pauses returns the slowest call of each trial in milliseconds. It returns an error if a trial or
// a call has failed, because the remaining ones would understate the pause.
func (c *failoverCase) pauses() ([]float64, error) {
	if len(c.notes) > 0 {
		return nil, errors.New(strings.Join(c.notes, "\n"))
	}

	var pauses []float64
	for _, t := range c.trials {
		if t.Gap.Failed > 0 {
			return nil, fmt.Errorf("%s, %s: %d calls failed", c.Name, c.label(), t.Gap.Failed)
		}
		pauses = append(pauses, 1000*t.Gap.Slowest.Seconds())
	}
	return pauses, nil
}

// runOn runs the trials. After a failed trial it adds a note and replaces the fleet.
func (c *failoverCase) runOn(ctx context.Context, etcd string, progress io.Writer) error {
	s, _ := system.Find(c.system)
	var f *fleet.Fleet
	end := func() {
		if f != nil {
			f.Stop()
			f = nil
		}
	}
	defer func() { end() }()
	for run := range c.runs {
		var t fleet.Trial
		var err error
		if f == nil {
			f, err = fleet.Start(ctx, s, c.config(), etcd)
		}
		if err == nil {
			t, err = f.Trial(ctx, c.Fault)
		}
		switch {
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case err != nil:
			c.notes = append(c.notes, fmt.Sprintf("%s, %s, run %d: %.400v", c.Name, c.label(), run+1, err))
			fmt.Fprintln(progress, c.notes[len(c.notes)-1])
		default:
			c.trials = append(c.trials, t)
			fmt.Fprintf(progress,
				"%s, %s, run %d: slowest call %v; first reply after %v (detection %v, election %v, takeover %v, "+
					"reply %v); failed %d, duplicates %d\n", c.Name, c.label(), run+1,
				t.Gap.Slowest, t.Gap.FirstReply, t.Detection, t.Election, t.Takeover, t.Reply, t.Gap.Failed,
				t.Duplicates)
		}
		if err != nil || s.Raft && !c.Stop {
			end()
		}
		if len(c.notes) >= maxFailedTrials {
			break
		}
	}
	return nil
}
