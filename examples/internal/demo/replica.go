package demo

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
)

// A Replica is what the play, or a person at a terminal, sees of a replica's process.
type Replica struct {
	// State returns a copy of the service's state, for Play.Judge, through JSON. It is called at
	// any time.
	State func() any

	joined atomic.Pointer[replica.Replica] // nil until it has
}

// Run serves until whoever looks on has gone: the play, or without control a person at a terminal.
// serve serves until its context ends, and gives told to replica.OnFailover. Run returns the exit
// code.
func (r *Replica) Run(
	cfg ReplicaConfig, in io.Reader, out, errOut io.Writer,
	serve func(ctx context.Context, told func(replica.Failover)) error,
) int {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	var told func(replica.Failover)
	if cfg.Control {
		signal.Ignore(os.Interrupt) // it is meant for the parent, whose terminal this is
		parent := process.NewLink[command, event](out)
		told = func(f replica.Failover) { parent.Notify(event{Failover: toFailover(f)}) }
		go func() {
			if err := parent.Serve(ctx, in, r.answer); err != nil {
				fmt.Fprintln(errOut, err)
			}
			cancel()
		}()
	} else {
		var restore context.CancelFunc
		ctx, restore = signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
		defer restore()
		told = func(f replica.Failover) { fmt.Fprintln(out, failoverLine(*toFailover(f))) }
		fmt.Fprintf(out, "replica %s, process %d\n", cfg.Name, os.Getpid())
		go r.show(ctx, out)
	}
	if err := serve(ctx, told); err != nil && ctx.Err() == nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	return 0
}

// Joined says that this process's replica has joined.
func (r *Replica) Joined(as *replica.Replica) { r.joined.Store(as) }

// Status is what this replica says of itself now.
func (r *Replica) Status() Status {
	s := Status{Role: replica.RoleJoining, Process: os.Getpid()}
	if joined := r.joined.Load(); joined != nil {
		now := joined.Status()
		s.Role, s.Primary, s.Epoch, s.InSync = now.Role, now.Primary, now.Epoch, now.InSync
		s.Executed, s.Stable = now.Executed, now.Stable
		s.Compared, s.Differed = now.Compared, now.Mismatches
	}
	return s
}

// answer answers the play's commands.
func (r *Replica) answer(ctx context.Context, c command) (event, error) {
	switch c.Do {
	case doStatus:
		now := r.Status()
		return event{Status: &now}, nil
	case doDump:
		dump, err := json.Marshal(r.State())
		return event{Dump: dump}, err
	case doYield:
		return event{}, r.joined.Load().Handover(ctx, "") // who leads has joined
	}
	return event{}, process.Unknown(c)
}

// show is for a person at a terminal: it writes a line when the replica's part in the group
// changes, and once a second while it executes.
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
		Opened: f.ServingAt}
}

// Logger writes warnings to out, or everything.
func Logger(out io.Writer, verbose bool) *slog.Logger {
	level := slog.LevelWarn
	if verbose {
		level = slog.LevelDebug
	}
	return slog.New(slog.NewTextHandler(out, &slog.HandlerOptions{Level: level}))
}
