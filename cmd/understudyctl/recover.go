package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newForceRecover(flags *globalFlags) *cobra.Command {
	without := ""
	cmd := &cobra.Command{
		Use:   "force-recover GROUP --without REPLICA",
		Short: "Resume a group without a replica whose disk is lost",
		Long: `To keep all data, start REPLICA with its directory instead.

After all replicas have stopped, a group waits for every in-sync replica, because any of them may
hold the newest writes. The log names the missing ones. force-recover resumes the group without
REPLICA. Writes that only REPLICA held are permanently lost, and clients that observed them receive
DataLoss. If REPLICA returns, it joins as a new replica.

At level Stable with disk.Sync every journal holds all acknowledged writes, so this command is
normally not needed. If etcd is lost but a disk is left, replica.WithRecoverFrom keeps the data: see
inspect. Only if no disk is left, see replace-group.

This command requires a replica certificate: see --peers-cert.`,
		Example:           `  understudyctl force-recover greeter --without c`,
		Args:              usage(cobra.ExactArgs(1)),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			if without == "" {
				return usageError{errors.New("--without is required; name the replica whose disk is lost")}
			}
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				view, err := g.read(ctx)
				if err != nil {
					return err
				}
				elected, ok := view.Replica(view.Primary.Name)
				if !ok || elected.Member != view.Primary {
					return fmt.Errorf("%w and none has been elected; start the replicas that still have their disks",
						errNoPrimary)
				}
				return g.mutate(ctx, elected, func(c pb.AdminClient) error {
					resp, err := c.ForceRecover(ctx, &pb.ForceRecoverRequest{Group: g.name, Replica: without})
					if err == nil {
						fmt.Fprintf(cmd.OutOrStdout(), "%s is the primary in epoch %d, without %s\n", elected.Name,
							resp.GetEpoch(), without)
					}
					return err
				})
			})
		},
	}
	cmd.Flags().StringVar(&without, "without", "", "the `replica` whose disk is lost")
	return cmd
}
