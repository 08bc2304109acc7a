package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newSetLevel(flags *globalFlags) *cobra.Command {
	return &cobra.Command{
		Use:   "set-level GROUP LEVEL",
		Short: "Change a group's level",
		Long: `set-level changes the level of a running group to reflected, direct or stable. The change takes
effect through a handover to another in-sync replica, and no call fails. Below stable, the group can
lose acknowledged writes, except those of clients and calls that request a higher level.

Also set the level with replica.WithLevel, so that it still applies if the group is ever re-created.

This command requires an operator certificate: see --tls.`,
		Example: `  understudyctl set-level greeter reflected`,
		Args:    usage(cobra.ExactArgs(2)),
		ValidArgsFunction: func(_ *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
			if len(args) != 1 {
				return nil, cobra.ShellCompDirectiveNoFileComp
			}
			return []string{"reflected", "direct", "stable"}, cobra.ShellCompDirectiveNoFileComp
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			level, err := understudy.ParseLevel(args[1])
			if err != nil {
				return usageError{err}
			}
			return flags.raise(cmd, args[0], func(st election.State) (*pb.HandoverRequest, string) {
				if st.Group.Level == level.String() {
					return nil, fmt.Sprintf("level is already %v", level)
				}
				return &pb.HandoverRequest{Level: pb.Level(level)}, fmt.Sprint("level is ", level)
			})
		},
	}
}

func newSetFailureTimeout(flags *globalFlags) *cobra.Command {
	return &cobra.Command{
		Use:   "set-failure-timeout GROUP DURATION",
		Short: "Change a group's failure timeout",
		Long: `set-failure-timeout changes how long a replica may be silent before it counts as failed, from
100ms to 30s. The change takes effect through a handover to another in-sync replica.

Also set it with replica.WithFailureTimeout, so that it still applies if the group is ever re-created.

This command requires an operator certificate: see --tls.`,
		Example: `  understudyctl set-failure-timeout greeter 2s`,
		Args:    usage(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			d, err := time.ParseDuration(args[1])
			if err = cmp.Or(err, timeouts.Check(d)); err != nil {
				return usageError{fmt.Errorf("failure timeout: %w", err)}
			}
			return flags.raise(cmd, args[0], func(st election.State) (*pb.HandoverRequest, string) {
				if timeouts.From(st.Group.FailureTimeout).Failure() == d {
					return nil, fmt.Sprint("failure timeout is already ", d)
				}
				return &pb.HandoverRequest{FailureTimeoutNs: int64(d)}, fmt.Sprint("failure timeout is ", d)
			})
		},
	}
}

func newSetQuorumCommit(flags *globalFlags) *cobra.Command {
	return &cobra.Command{
		Use:   "set-quorum-commit GROUP {on | off}",
		Short: "Let replies skip a group's slowest backup",
		Long: `set-quorum-commit turns quorum commit on or off. With it, one slow or distant backup delays no call,
but a failover needs two replicas. The change takes effect through a handover to another in-sync
replica, and no call fails.

The group needs the level stable, journals with disk.Sync, and a minimum of in-sync replicas other
than 1. Every in-sync replica must be running.

Also set it with replica.WithQuorumCommit, so that it still applies if the group is ever re-created.

This command requires an operator certificate: see --tls.`,
		Example: `  understudyctl set-quorum-commit greeter on`,
		Args:    usage(cobra.ExactArgs(2)),
		ValidArgsFunction: func(_ *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
			if len(args) != 1 {
				return nil, cobra.ShellCompDirectiveNoFileComp
			}
			return []string{"on", "off"}, cobra.ShellCompDirectiveNoFileComp
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			on := args[1] == "on"
			if !on && args[1] != "off" {
				return usageError{fmt.Errorf("%q is neither on nor off", args[1])}
			}
			return flags.raise(cmd, args[0], func(st election.State) (*pb.HandoverRequest, string) {
				if on && isQuorumCommitSuspended(st.Group) {
					return nil, "quorum commit is already on, but " + suspendedByFloor
				}
				if st.Group.HasQuorumCommit() == on {
					return nil, "quorum commit is already " + args[1]
				}
				return &pb.HandoverRequest{QuorumCommit: &on}, "quorum commit is " + args[1]
			})
		},
	}
}

const suspendedByFloor = "suspended while MinInSync is 1"

// isQuorumCommitSuspended reports whether quorum commit is on, but the floor makes calls wait for
// every in-sync replica.
func isQuorumCommitSuspended(g election.Group) bool { return g.HasQuorumCommit() && g.Floor() == 1 }

// reportQuorumCommit prints the setting of a group that has just been re-created. It comes from a
// replica's options if the store has lost the old group's record, and may then have changed.
func (g *group) reportQuorumCommit(ctx context.Context, w io.Writer) {
	switch view, err := g.store.Read(ctx); {
	case err != nil:
		fmt.Fprintln(w, "cannot read whether quorum commit is on; see understudyctl status")
	case view.Group.HasQuorumCommit():
		fmt.Fprintln(w, "quorum commit is on")
	case view.Group.HasSyncedJournals():
		fmt.Fprintln(w, "quorum commit is off")
	}
}

func newSetMinInSync(flags *globalFlags) *cobra.Command {
	return &cobra.Command{
		Use:   "set-min-in-sync GROUP REPLICAS",
		Short: "Change a group's minimum number of in-sync replicas",
		Long: `set-min-in-sync changes the number of in-sync replicas, including the primary, below which the
group refuses writes. It cannot raise that number above the current size of the in-sync set.

With 1, the primary evicts the failed members and serves alone, so new writes have only one copy.
The group keeps that value when replicas return; run this command again to restore 2.
Until then, quorum commit is suspended, and calls wait for every in-sync replica.

The value is stored in etcd, so the command also works while the group has no primary. It needs an
etcd user that may write the group's keys.`,
		Example:           `  understudyctl set-min-in-sync greeter 2`,
		Args:              usage(cobra.ExactArgs(2)),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			n, err := strconv.Atoi(args[1])
			if err != nil || n < 1 {
				return usageError{fmt.Errorf("%q is not a positive number of replicas", args[1])}
			}
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				view, err := g.read(ctx)
				if err != nil {
					return err
				}

				// Quorum commit must not prevent a floor of 1. A primary that has lost its backups
				// needs that floor to serve, and cannot hand over to turn the setting off first.
				if err := g.configure(ctx, record.MinInSync(n)); err != nil {
					return err
				}
				fmt.Fprintf(cmd.OutOrStdout(), "the group's minimum number of in-sync replicas is %d\n", n)

				if n == 1 && view.Group.HasQuorumCommit() {
					fmt.Fprintf(cmd.OutOrStdout(), "quorum commit is %s, so calls wait for every in-sync replica\n",
						suspendedByFloor)
				}
				return nil
			})
		},
	}
}

// configure writes a setting to the group's record, and retries if the record has just changed.
func (g *group) configure(ctx context.Context, setting record.Setting) error {
	for {
		view, err := g.read(ctx)
		if err != nil {
			return err
		}
		if err := g.store.Configure(ctx, view, setting); !errors.Is(err, election.ErrStaleView) {
			return err
		}
	}
}

// raise changes a group setting through a handover. plan returns the request and a description of
// the result; a nil request means that no change is needed.
func (flags *globalFlags) raise(
	cmd *cobra.Command, name string, plan func(st election.State) (req *pb.HandoverRequest, result string),
) error {
	return flags.withGroup(cmd, name, func(ctx context.Context, g *group) error {
		view, err := g.read(ctx)
		if err != nil {
			return err
		}
		primary, err := primaryOf(view)
		if err != nil {
			return err
		}
		req, result := plan(view)
		if req == nil {
			fmt.Fprintf(cmd.OutOrStdout(), "the group's %s\n", result)
			return nil
		}

		// If the record already shows an obstacle, report it before a handover begins.
		if req.GetQuorumCommit() {
			if err := view.CheckQuorumChange(election.Group{Durability: record.QuorumSynced}); err != nil {
				return err
			}
		}

		req.Group = g.name
		return g.mutate(ctx, primary, func(c pb.AdminClient) error {
			resp, err := c.Handover(ctx, req)
			if err == nil {
				fmt.Fprintf(cmd.OutOrStdout(), "the group's %s from epoch %d; %s is the primary\n", result,
					resp.GetEpoch(), resp.GetPrimary())
			}
			return err
		})
	})
}
