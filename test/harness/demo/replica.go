package demo

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
)

// Replica reports a replica process's status to the parent Runner or to the terminal.
type Replica struct {
	// State returns a copy of the service state, which is passed to Runner.Verify as JSON. It may
	// run concurrently with handlers.
	State func() any

	replica atomic.Pointer[replica.Replica] // nil until SetReplica is called
}

// Run calls serve and returns the exit code. It cancels serve's context when the parent closes in
// or, without --control, when the process is interrupted. serve must pass onFailover to
// replica.WithFailoverHook.
func (r *Replica) Run(
	cfg ReplicaConfig, in io.Reader, out, errOut io.Writer,
	serve func(ctx context.Context, onFailover func(replica.Failover)) error,
) int {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var onFailover func(replica.Failover)
	if cfg.Control {
		signal.Ignore(os.Interrupt) // the parent process handles Ctrl-C
		parent := process.NewLink[command, event](out)
		onFailover = func(f replica.Failover) { parent.Notify(event{Failover: toFailover(f)}) }
		go func() {
			if err := parent.Serve(ctx, in, r.handle); err != nil {
				fmt.Fprintln(errOut, err)
			}
			cancel()
		}()
	} else {
		var restore context.CancelFunc
		ctx, restore = signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
		defer restore()
		onFailover = func(f replica.Failover) { fmt.Fprintln(out, failoverLine(*toFailover(f))) }
		fmt.Fprintf(out, "replica %s, process %d\n", cfg.Name, os.Getpid())
		go r.show(ctx, out)
	}
	if err := serve(ctx, onFailover); err != nil && ctx.Err() == nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	return 0
}

// SetReplica sets the replica to report on.
func (r *Replica) SetReplica(rep *replica.Replica) { r.replica.Store(rep) }

// Status returns the replica's current status.
func (r *Replica) Status() Status {
	s := Status{Role: replica.RoleJoining}
	if joined := r.replica.Load(); joined != nil {
		now := joined.Status()
		s.Role = now.Role
		s.Primary = now.Primary
		s.Epoch = now.Epoch
		s.InSync = now.InSync
		s.Executed = now.Executed
		s.Stable = now.Stable
		s.NotReadyReason = now.NotReadyReason
		s.Compared = now.Compared
		s.Mismatches = now.Mismatches
		s.Migrating = slices.ContainsFunc(now.Migrations, func(m replica.MigrationStatus) bool { return !m.Done })
	}
	return s
}

// handle executes a command from the parent process.
func (r *Replica) handle(ctx context.Context, c command) (event, error) {
	switch c.Do {
	case doStatus:
		now := r.Status()
		return event{Status: &now}, nil
	case doDump:
		if r.replica.Load() == nil {
			return event{}, fmt.Errorf("%v: the replica has not started", c.Do)
		}
		dump, err := json.Marshal(r.State())
		return event{Dump: dump}, err
	case doHandover:
		return event{}, r.replica.Load().Handover(ctx, "") // the replica is non-nil: only a primary gets this command
	}
	return event{}, process.Unknown(c)
}

// show polls the status every second and prints it if it changed.
func (r *Replica) show(ctx context.Context, out io.Writer) {
	var last string
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		if line := r.Status().String(); line != last {
			fmt.Fprintln(out, line)
			last = line
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}

func toFailover(f replica.Failover) *failover {
	return &failover{From: f.From, To: f.To, Epoch: f.Epoch, Suspected: f.SuspectedAt, Elected: f.ElectedAt,
		Serving: f.ServingAt}
}

// Logger returns a logger that writes warnings and errors to out, or all levels if verbose is set.
func Logger(out io.Writer, verbose bool) *slog.Logger {
	level := slog.LevelWarn
	if verbose {
		level = slog.LevelDebug
	}
	return slog.New(slog.NewTextHandler(out, &slog.HandlerOptions{Level: level}))
}

// ReadContext returns a context for reading the replica's tables. SetReplica must have been called.
func (r *Replica) ReadContext() context.Context {
	return r.replica.Load().ReadContext(context.Background())
}
