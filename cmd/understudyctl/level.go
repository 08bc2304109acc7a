package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newRaiseLevel(a *globalFlags) *cobra.Command {
	return &cobra.Command{
		Use:   "level GROUP LEVEL",
		Short: "Raise a group's level",
		Long: `level raises the level of a group that runs, to direct or stable. The primary hands over to another in-sync
replica, and from then on the group is at that level, for all its callers. No call fails. It can't be lowered again.

Let the replicas' program say the same (replica.Level) before the group is ever begun anew.

It needs the certificate of a replica: see --peers-cert.`,
		Example: `  understudyctl level greeter stable`,
		Args:    usage(cobra.ExactArgs(2)),
		ValidArgsFunction: func(_ *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
			if len(args) != 1 {
				return nil, cobra.ShellCompDirectiveNoFileComp
			}
			return []string{"direct", "stable"}, cobra.ShellCompDirectiveNoFileComp
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			level, err := understudy.ParseLevel(args[1])
			if err != nil {
				return usageError{err}
			}
			return a.raise(cmd, args[0], func(st election.State) (*pb.HandoverRequest, string) {
				if st.Group.Level == level.String() {
					return nil, fmt.Sprintf("level is %v already", level)
				}
				return &pb.HandoverRequest{Level: pb.Level(level + 1)}, fmt.Sprint("level is ", level)
			})
		},
	}
}

// raise lets the primary hand over, and change the group by that as asks says, with what is so
// then; nil: it is so now.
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
		req.Group = g.name
		return g.mutate(ctx, primary, func(c pb.AdminClient) error {
			resp, err := c.Handover(ctx, req)
			if err == nil {
				fmt.Fprintf(cmd.OutOrStdout(), "the group's %s, from epoch %d on, which %s leads\n", result,
					resp.GetEpoch(), resp.GetPrimary())
			}
			return err
		})
	})
}
