package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

func newNeverPrimary(flags *globalFlags) *cobra.Command {
	undo := false
	cmd := &cobra.Command{
		Use:   "never-primary GROUP REPLICA",
		Short: "Keep a replica from becoming primary",
		Long: `never-primary marks a replica so that it neither campaigns nor receives a handover. It stays in-sync.
The mark does not depose a primary or stop a takeover in progress: use handover for that.

The change lasts until the replica restarts. For a permanent mark, use replica.WithNeverPrimary. If
only marked replicas remain, the group has no primary until you clear a mark with --undo.`,
		Args:              usage(cobra.ExactArgs(2)),
		ValidArgsFunction: flags.completeReplica,
		RunE: func(cmd *cobra.Command, args []string) error {
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				view, err := g.read(ctx)
				if err != nil {
					return err
				}
				r, ok := view.Replica(args[1])
				if !ok {
					return fmt.Errorf("no replica %q is registered", args[1])
				}
				result := "is marked never-primary"
				if undo {
					result = "may become primary"
				} else if r.Member == view.Primary {
					result += ", but remains the primary until a handover"
				}
				return g.mutate(ctx, r, func(c pb.AdminClient) error {
					_, err := c.SetNeverPrimary(ctx, &pb.SetNeverPrimaryRequest{Group: g.name, NeverPrimary: !undo})
					if err == nil {
						fmt.Fprintln(cmd.OutOrStdout(), r.Name, result)
					}
					return err
				})
			})
		},
	}
	cmd.Flags().BoolVar(&undo, "undo", false, "clear the mark")
	return cmd
}

func newForget(flags *globalFlags) *cobra.Command {
	return &cobra.Command{
		Use:   "forget GROUP REPLICA",
		Short: "Stop expecting a replica that was removed on purpose",
		Long: `forget makes status stop reporting a stopped replica as missing. It does not affect replication.
It also succeeds if the group does not expect the replica, so a script can repeat it.`,
		Args: usage(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				view, err := g.read(ctx)
				if err != nil {
					return err
				}
				primary, err := primaryOf(view)
				if err != nil {
					return err
				}
				status, err := g.statusOf(ctx, primary)
				if err == nil && status.Role == replica.RolePrimary && !slices.Contains(status.Expected, args[1]) {
					fmt.Fprintf(cmd.OutOrStdout(), "%s is not among the expected replicas: %s\n", args[1],
						strings.Join(status.Expected, ", "))
					return nil
				}
				return g.mutate(ctx, primary, func(c pb.AdminClient) error {
					_, err := c.Forget(ctx, &pb.ForgetRequest{Group: g.name, Replica: args[1]})
					if err == nil {
						fmt.Fprintln(cmd.OutOrStdout(), args[1], "is no longer expected")
					}
					return err
				})
			})
		},
	}
}
