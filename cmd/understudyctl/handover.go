package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/restore"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

// handoverTimeout applies unless --timeout is set. A handover takes about 14 round trips to the
// primary, including two TLS handshakes, and a primary with a slow network needs it most.
const handoverTimeout = 10 * time.Second

func newHandover(flags *globalFlags) *cobra.Command {
	turns := uint64(0)
	cmd := &cobra.Command{
		Use:   "handover GROUP [REPLICA]",
		Short: "Make another in-sync replica the primary",
		Long: `handover makes REPLICA the primary, or by default the in-sync backup that has executed the most. No
call fails; new calls wait a few milliseconds. The former primary becomes an in-sync backup and may
then be stopped. If the command fails, the primary is unchanged, unless the error reports that the
operation may still complete. The timeout defaults to 10 s. Calls can wait that long for a handover
that a stuck handler prevents.

Use --verify-turns to test a new version of the service first. The command waits, without a timeout,
until REPLICA has compared N turns (handler executions) with the primary since it started. On a
mismatch the command reports the turn and changes nothing. If a message or a status code differed,
REPLICA is also quarantined and is not elected: see promote. A backup runs no ordinary handler, so
this tests only the deterministic ones.

This command requires an operator certificate: see --tls.`,
		Example: `  understudyctl handover greeter
  understudyctl handover greeter b --verify-turns 100000
  understudyctl handover greeter b --tls ada`,
		Args:              usage(cobra.RangeArgs(1, 2)),
		ValidArgsFunction: flags.completeReplica,
		RunE: func(cmd *cobra.Command, args []string) error {
			to := ""
			if len(args) > 1 {
				to = args[1]
			}
			if turns > 0 && to == "" {
				return usageError{errors.New("--verify-turns requires a REPLICA argument")}
			}
			g, err := flags.open(args[0])
			if err != nil {
				return err
			}
			defer g.close()
			if err := g.verifyTurns(cmd.Context(), to, turns, cmd.ErrOrStderr()); err != nil {
				return err
			}

			timeout := handoverTimeout
			if cmd.Flags().Changed("timeout") {
				timeout = flags.timeout
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), timeout)
			defer cancel()

			view, err := g.read(ctx)
			if err != nil {
				return err
			}
			primary, err := primaryOf(view)
			if err != nil {
				return err
			}
			if to == view.Primary.Name {
				fmt.Fprintf(cmd.OutOrStdout(), "%s is already the primary in epoch %d\n", to, view.Epoch)
				return nil
			}
			return g.mutate(ctx, primary, func(c pb.AdminClient) error {
				resp, err := c.Handover(ctx, &pb.HandoverRequest{Group: g.name, To: to})
				if err == nil {
					fmt.Fprintf(cmd.OutOrStdout(), "%s is the primary in epoch %d\n",
						resp.GetPrimary(), resp.GetEpoch())
				}
				return err
			})
		},
	}
	cmd.Flags().Uint64Var(&turns, "verify-turns", 0, "wait until REPLICA has matched the primary in `N` turns")
	return cmd
}

// primaryOf returns the primary's registration, or an error if it is not registered.
func primaryOf(view election.State) (election.Replica, error) {
	primary, ok := view.Replica(view.Primary.Name)
	if !ok || primary.Member != view.Primary {
		return primary, fmt.Errorf("%w: the last primary, %s, is no longer registered", errNoPrimary,
			view.Primary.Name)
	}
	return primary, nil
}

// verifyTurns waits until the named backup has compared the given number of turns (executions of a
// handler) with the primary. It fails on a mismatch, which is a turn whose output differed, and
// writes a progress line every 10 s. If turns is 0, as without --verify-turns, it returns at once.
func (g *group) verifyTurns(ctx context.Context, name string, turns uint64, progress io.Writer) error {
	for lastReport := (time.Time{}); turns > 0; {
		st, err := g.statusOfName(ctx, name)
		if err != nil {
			return err
		}
		// The failures precede the count, so that a backup that has differed never passes.
		switch d := st.FirstMismatch; {
		case st.Role == replica.RolePrimary: // the caller reports this case
			return nil
		case st.Passive != nil:
			return fmt.Errorf("cannot verify %s: a passive backup does not execute calls", name)
		// A quarantined backup may have a state that differs, so it cannot take over by a handover.
		case st.Quarantine != "":
			return fmt.Errorf("%s is quarantined: %s", name, oneLine(st.Quarantine))
		case d != nil:
			return fmt.Errorf("%s differs from the primary in turn %d, method %s: %s (%s compared, %s); "+
				"the counters reset when the replica restarts", name, d.OrderNum, oneLine(d.Method), d.Detail,
				count(st.Compared, "turn", "turns"), count(st.Mismatches, "mismatch", "mismatches"))
		case st.Compared >= turns:
			return nil
		}
		if time.Since(lastReport) > 10*time.Second {
			fmt.Fprintf(progress, "%s has compared %d of %d turns\n", name, st.Compared, turns)
			lastReport = time.Now()
		}
		select {
		case <-time.After(100 * time.Millisecond):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

// statusOfName returns the status of the replica currently registered under name.
func (g *group) statusOfName(ctx context.Context, name string) (*replica.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, g.timeout)
	defer cancel()
	view, err := g.read(ctx)
	if err != nil {
		return nil, err
	}
	r, ok := view.Replica(name)
	if !ok {
		return nil, fmt.Errorf("no replica %q is registered", name)
	}
	return g.statusOf(ctx, r)
}

func newReplaceGroup(flags *globalFlags) *cobra.Command {
	replaces := ""
	cmd := &cobra.Command{
		Use:   "replace-group GROUP REPLICA --replaces ID",
		Short: "Replace a group whose state is lost",
		Long: `To keep the group's data, restart its replicas with their directories, or run snapshot restore
with a backup or the newest journal (see inspect). For a crash loop, see skip. Use
replace-group only if neither is left.

replace-group permanently discards a group that has no running in-sync replica, and creates a new
one from the current state of REPLICA. For a newly started replica, that is the service's initial
state. Clients receive DataLoss once, and the other replicas join automatically.

A journal belongs to one group. If the replicas have journals, first stop them all, move their
directories aside, and start them with empty ones.

--replaces takes the old group's ID from status, which prevents discarding the wrong group. The
command fails while an in-sync replica is registered or responds at its last address. You must make
sure that the others have stopped: a paused or disconnected one still has the state, and can serve
without etcd.

If etcd has lost the group too, stop all replicas and run the command twice, with the ID from their
logs. The first run reserves the group's name, so that the replicas that you start next wait for
the second. That requires write access to etcd.

This command requires an operator certificate: see --tls.`,
		Example: `  understudyctl status greeter
  understudyctl replace-group greeter a --replaces 4f1c06d4b8a3e57a`,
		Args:              usage(cobra.ExactArgs(2)),
		ValidArgsFunction: flags.completeReplica,
		RunE: func(cmd *cobra.Command, args []string) error {
			id, err := parseID(replaces)
			if err != nil {
				return err
			}
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				return g.replace(ctx, cmd.OutOrStdout(), cmd.ErrOrStderr(), args[1], id)
			})
		},
	}
	cmd.Flags().StringVar(&replaces, "replaces", "", "`ID` of the group to discard")
	return cmd
}

// replace makes the named replica replace the group with the ID old.
func (g *group) replace(ctx context.Context, w, progress io.Writer, name string, old uint64) error {
	view, err := g.read(ctx)
	if errors.As(err, new(*shardedError)) && !slices.Contains(view.ShardMap.Groups, g.name) {
		return err
	}
	if errors.Is(err, errNoPrimary) {
		if len(view.Replicas) > 0 { // it may be serving, and have the only copy of the state
			return fmt.Errorf("%w; to discard its state, stop it first", err)
		}
		reservation := restore.Reservation{Protocol: wire.EarliestSupported(wire.Protocol), Discards: old}
		if _, err := reservation.Create(ctx, g.store, view); err != nil {
			return err
		}
		return fmt.Errorf("the store had no group, so group %x is now marked as replaced; "+
			"start replica %s, and repeat this command", old, name)
	}
	if err != nil {
		return err
	}
	r, ok := view.Replica(name)
	if !ok {
		return fmt.Errorf("no replica %q is registered", name)
	}
	if view.Group.Reserved && view.Group.HasReplaced(old) {
		old = view.Group.ID
	}
	return g.mutate(ctx, r, func(c pb.AdminClient) error {
		resp, err := c.ReplaceGroup(ctx, &pb.ReplaceGroupRequest{Group: g.name, Replaces: old})
		if err == nil {
			fmt.Fprintf(w, "%s is the primary of the new group %x\n", r.Name, resp.GetId())
			g.reportQuorumCommit(ctx, progress)
		}
		return err
	})
}

func parseID(s string) (uint64, error) {
	id, err := strconv.ParseUint(s, 16, 64)
	if err != nil || id == 0 {
		return 0, usageError{fmt.Errorf("--replaces %q is not a group ID; see understudyctl status", s)}
	}
	return id, nil
}

// completeReplica provides shell completion for the REPLICA argument if etcd is reachable.
func (flags *globalFlags) completeReplica(
	cmd *cobra.Command, args []string, _ string,
) ([]string, cobra.ShellCompDirective) {
	if len(args) != 1 || fromEnvironment(cmd.Flags()) != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	g, err := flags.open(args[0])
	if err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	defer g.close()
	ctx, cancel := context.WithTimeout(context.Background(), flags.timeout)
	defer cancel()
	var view election.State
	if view, err = g.read(ctx); err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	var names []string
	for _, r := range view.Replicas {
		names = append(names, r.Name)
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}
