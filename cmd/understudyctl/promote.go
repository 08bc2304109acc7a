package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newPromote(flags *globalFlags) *cobra.Command {
	force := false
	cmd := &cobra.Command{
		Use:   "promote GROUP REPLICA",
		Short: "Accept the state of a quarantined replica and make it the primary",
		Long: `promote makes a quarantined replica the primary. A replica is quarantined when its replies differ
from the primary's; status names the entry. It holds every acknowledged request, but its state may
differ from the one that clients have observed. First try to start a replica that has the correct
state and release.

A replica is also quarantined before it replays a log that another version wrote. promote then
accepts only the replay, and fails if that finds a mismatch. Run it again to accept the mismatch.

If status names a stream that cannot resume, promote accepts the loss of that stream's writes since
the last checkpoint. It also completes a restore that has stopped with a quarantine.

The command fails while an in-sync replica that is not quarantined responds. With --force the
primary hands over to REPLICA regardless: use that to roll out a release that changes replies on
purpose.

The work that the last calls have left pending may have run under other keys, so it becomes dead
letters. Check them afterwards with dead-letters list.

This command requires an operator certificate: see --tls.`,
		Example: `  understudyctl status greeter
  understudyctl promote greeter b`,
		Args:              usage(cobra.ExactArgs(2)),
		ValidArgsFunction: flags.completeReplica,
		RunE: func(cmd *cobra.Command, args []string) error {
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				// Read the group's record from etcd, to find the replica's address.
				view, err := g.read(ctx)
				if err != nil {
					return err
				}
				r, ok := view.Replica(args[1])
				if !ok {
					return fmt.Errorf("no replica %q is registered", args[1])
				}
				// mutate calls r's Admin service. After a timeout, its error says that the
				// promotion may still complete.
				return g.mutate(ctx, r, func(c pb.AdminClient) error {
					resp, err := c.Promote(ctx, &pb.PromoteRequest{Group: g.name, Force: force})
					if err == nil {
						fmt.Fprintf(cmd.OutOrStdout(), "%s is the primary in epoch %d\n", r.Name, resp.GetEpoch())
					}
					return err
				})
			})
		},
	}
	cmd.Flags().BoolVar(&force, "force", false, "promote even if a replica that is not quarantined is available")
	return cmd
}
