package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newForceRecover(flags *globalFlags) *cobra.Command {
	var without []string
	var acceptStale bool
	cmd := &cobra.Command{
		Use:   "force-recover GROUP {--without REPLICA,... | --accept-stale}",
		Short: "Resume a group whose disks are lost or stale",
		Long: `To keep all data, start REPLICA with its directory instead.

After all replicas have stopped, a group waits for every in-sync replica, because any of them may
hold the newest writes. The log names the missing ones. force-recover resumes the group without
REPLICA. Writes that only REPLICA held are permanently lost, and clients that observed them receive
DataLoss. If REPLICA returns, it joins as a new replica. If the lost entries may have sent calls,
pending work becomes dead letters, and ordered streams are canceled; check dead-letters list then.

At level Stable with disk.Sync any two journals hold all acknowledged writes, so this command is
normally needed only if a single one of three or more is left, or if one is stale. If etcd is lost
but disks are left, use snapshot restore with the newest: see inspect. Only if no disk is left, see
replace-group.

With quorum commit, a replica that has never stopped also waits for a second one. Without it, that
replica may lack the last acknowledged writes, even if their side effects have happened.

If the group refuses to serve because its journals are stale, --accept-stale resumes from them. The
missing writes are lost. A replica that still has them sets its journal aside, and joins.

This command requires an operator certificate: see --tls.`,
		Example:           `  understudyctl force-recover greeter --without c`,
		Args:              usage(cobra.ExactArgs(1)),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			if acceptStale == (len(without) > 0) {
				return usageError{errors.New("either --accept-stale or --without is required")}
			}
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				view, err := g.read(ctx)
				if err != nil {
					return err
				}
				r, ok := view.Replica(view.Primary.Name)
				mayRecover := r.Member == view.Primary || acceptStale
				if !ok || !mayRecover {
					return fmt.Errorf("%w and none has been elected; start the replicas that still have their disks",
						errNoPrimary)
				}
				if acceptStale {
					return g.forceRecover(ctx, cmd.OutOrStdout(), r, &pb.ForceRecoverRequest{AcceptStale: true})
				}
				for _, name := range without {
					err := g.forceRecover(ctx, cmd.OutOrStdout(), r, &pb.ForceRecoverRequest{Replica: name})
					if err != nil {
						return err
					}
				}
				return nil
			})
		},
	}
	cmd.Flags().StringSliceVar(&without, "without", nil, "`names` of the replicas whose disks are lost")
	cmd.Flags().BoolVar(&acceptStale, "accept-stale", false, "resume from journals that lack acknowledged writes")
	return cmd
}

// forceRecover sends req to r and prints the outcome.
func (g *group) forceRecover(ctx context.Context, w io.Writer, r election.Replica, req *pb.ForceRecoverRequest) error {
	req.Group = g.name
	return g.mutate(ctx, r, func(c pb.AdminClient) error {
		switch resp, err := c.ForceRecover(ctx, req); {
		case err != nil:
			return err
		case len(resp.GetMissing()) > 0 && req.GetAcceptStale():
			fmt.Fprintf(w, "%s accepts the loss, but still waits for %s\n", r.Name,
				strings.Join(resp.GetMissing(), ", "))
		case len(resp.GetMissing()) > 0:
			fmt.Fprintf(w, "%s continues without %s, but still waits for %s\n", r.Name, req.GetReplica(),
				strings.Join(resp.GetMissing(), ", "))
		default:
			fmt.Fprintf(w, "%s is the primary in epoch %d\n", r.Name, resp.GetEpoch())
		}
		return nil
	})
}
