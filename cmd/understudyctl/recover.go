package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newForceRecover(a *globalFlags) *cobra.Command {
	without := ""
	cmd := &cobra.Command{
		Use:   "recover GROUP --without REPLICA",
		Short: "Let a group go on without a disk that is lost",
		Long: `To keep all data, start REPLICA with its directory instead.

recover lets a group go on whose replicas have all ended, though one of them doesn't come back with its disk. The
others wait for it, since it may have more than they do: their log names it. What only REPLICA had is given up for good,
and callers who have seen it are told DataLoss. REPLICA itself may come back later: it joins like a new one.

At the level Stable, with journals that are synced (disk.Sync), nothing can be lost so, and nobody has to be given up.
If etcd is lost but a disk is left, replica.RecoverFrom keeps the data: see inspect, and the library's documentation.
Only if no disk is left, see new-group.

It needs the certificate of a replica: see --peers-cert.`,
		Example:           `  understudyctl recover greeter --without c`,
		Args:              usage(cobra.ExactArgs(1)),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			if without == "" {
				return usageError{errors.New("--without names the replica whose disk is lost")}
			}
			return a.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				view, err := g.read(ctx)
				if err != nil {
					return err
				}
				elected, ok := view.Replica(view.Primary.Name)
				if !ok || elected.Member != view.Primary {
					return fmt.Errorf("%w, and nobody was elected who could: start the replicas that have their disks",
						errNoPrimary)
				}
				return g.mutate(ctx, elected, func(c pb.AdminClient) error {
					resp, err := c.ForceRecover(ctx, &pb.ForceRecoverRequest{Group: g.name, Replica: without})
					if err == nil {
						fmt.Fprintf(cmd.OutOrStdout(), "%s leads, in epoch %d, without %s\n", elected.Name,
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
