package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

func newHandover(a *globalFlags) *cobra.Command {
	turns := uint64(0)
	cmd := &cobra.Command{
		Use:   "handover GROUP [REPLICA]",
		Short: "Make another in-sync replica the primary",
		Long: `handover makes another in-sync replica the primary: the one that is named, or the one that has executed most. No
call fails; those that come meanwhile wait for some milliseconds. The former primary stays in-sync, and may be stopped
when this command has ended. If it fails, the former primary leads on, unless the error says that it isn't known.

With --after-turns a new version of the service proves itself first. As a backup, REPLICA executes what the primary
does, and compares what it says. The command waits until it has compared so many turns since it was started, however
long that takes. If one of them has said something else, the command names it, and changes nothing. If a
message or a status code differed, REPLICA is also quarantined and will not be elected: see promote.

It needs the certificate of a replica: see --peers-cert.`,
		Example: `  understudyctl handover greeter
  understudyctl handover greeter b --after-turns 100000
  understudyctl handover greeter b --peers-cert tls.crt --peers-key tls.key --peers-ca ca.crt`,
		Args:              usage(cobra.RangeArgs(1, 2)),
		ValidArgsFunction: a.completeReplica,
		RunE: func(cmd *cobra.Command, args []string) error {
			to := ""
			if len(args) > 1 {
				to = args[1]
			}
			if turns > 0 && to == "" {
				return usageError{errors.New("--after-turns needs a REPLICA, whose turns are compared")}
			}
			g, err := a.open(args[0])
			if err != nil {
				return err
			}
			defer g.close()
			if err := g.verifyTurns(cmd.Context(), to, turns, cmd.ErrOrStderr()); err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), a.timeout)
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
				fmt.Fprintf(cmd.OutOrStdout(), "%s leads already, in epoch %d\n", to, view.Epoch)
				return nil
			}
			return g.mutate(ctx, primary, func(c pb.AdminClient) error {
				resp, err := c.Handover(ctx, &pb.HandoverRequest{Group: g.name, To: to})
				if err == nil {
					fmt.Fprintf(cmd.OutOrStdout(), "%s leads, in epoch %d\n", resp.GetPrimary(), resp.GetEpoch())
				}
				return err
			})
		},
	}
	cmd.Flags().Uint64Var(&turns, "after-turns", 0, "wait until REPLICA has said the same as the primary in `N` turns")
	return cmd
}

// primaryOf is the primary of a view, if its process is registered.
func primaryOf(view election.State) (election.Replica, error) {
	primary, ok := view.Replica(view.Primary.Name)
	if !ok || primary.Member != view.Primary {
		return primary, fmt.Errorf("%w: the process of its last primary, %s, is gone", errNoPrimary,
			view.Primary.Name)
	}
	return primary, nil
}

// proves waits until a backup has compared so many turns with the primary's, and returns an error
// if one has differed. Now and then it says how many it has.
func (g *group) verifyTurns(ctx context.Context, name string, turns uint64, progress io.Writer) error {
	for lastReport := (time.Time{}); turns > 0; {
		st, err := g.statusOfName(ctx, name)
		if err != nil {
			return err
		}
		switch d := st.FirstMismatch; {
		case st.Role == replica.RolePrimary: // which is for who calls this to say
			return nil
		case st.Passive != nil:
			return fmt.Errorf("%s is passive: it executes nothing that could be compared", name)
		case st.Quarantine != "":
			return fmt.Errorf("%s is quarantined: %s", name, oneLine(st.Quarantine))
		case d != nil:
			return fmt.Errorf("%s has said something else than the primary in turn %d, of %s: its %s; %d turns were "+
				"compared, and %d such were found. It remembers that until it is started again", name, d.OrderNum,
				oneLine(d.Method), d.Detail, st.Compared, st.Mismatches)
		case st.Compared >= turns:
			return nil
		}
		if time.Since(lastReport) > 10*time.Second {
			fmt.Fprintf(progress, "%s has compared %d turns of %d\n", name, st.Compared, turns)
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

// statusOfName asks the replica that has a name now.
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

func newReplaceGroup(a *globalFlags) *cobra.Command {
	replaces := ""
	cmd := &cobra.Command{
		Use:   "new-group GROUP REPLICA --replaces ID",
		Short: "Begin a group anew whose state is lost",
		Long: `To keep the group's data, restart its replicas with their directories, or start one with replica.RecoverFrom and
the newest journal (see inspect). For a crash loop, see skip. Use new-group only if no journal is left.

new-group begins a group anew that is down: none of its in-sync replicas is alive. The new one has the state that
the service of REPLICA has, whatever that is: a replica that was started lately has the one that its program begins
with. What the old group had is given up for good, and its callers are told DataLoss, once. The other replicas join by
themselves.

A journal is of one group. So where replicas have journals, first stop all of them, move their directories away, and
start them with empty ones.

--replaces is the old group's id, as status shows it: so that nobody gives up another group than he means. Nothing is
done while an in-sync replica of it is registered. If one may come back (a machine that restarts its network, a process
that was stopped), wait for it instead: it has the state.

It needs the certificate of a replica: see --peers-cert.`,
		Example: `  understudyctl status greeter
  understudyctl new-group greeter a --replaces 4f1c06d4b8a3e57a`,
		Args:              usage(cobra.ExactArgs(2)),
		ValidArgsFunction: a.completeReplica,
		RunE: func(cmd *cobra.Command, args []string) error {
			id, err := parseID(replaces)
			if err != nil {
				return err
			}
			return a.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				view, err := g.read(ctx)
				if err != nil {
					return err
				}
				r, ok := view.Replica(args[1])
				if !ok {
					return fmt.Errorf("no replica %q is registered", args[1])
				}
				return g.mutate(ctx, r, func(c pb.AdminClient) error {
					resp, err := c.ReplaceGroup(ctx, &pb.ReplaceGroupRequest{Group: g.name, Replaces: id})
					if err == nil {
						fmt.Fprintf(cmd.OutOrStdout(), "%s leads the group %x\n", r.Name, resp.GetId())
					}
					return err
				})
			})
		},
	}
	cmd.Flags().StringVar(&replaces, "replaces", "", "the `id` of the group whose state is given up")
	return cmd
}

func parseID(s string) (uint64, error) {
	id, err := strconv.ParseUint(s, 16, 64)
	if err != nil || id == 0 {
		return 0, usageError{fmt.Errorf("--replaces %q is no group's id: status shows it", s)}
	}
	return id, nil
}

// completeReplica completes the second argument, if etcd answers.
func (flags *globalFlags) completeReplica(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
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
