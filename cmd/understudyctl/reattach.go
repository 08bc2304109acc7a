package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newReattach(flags *globalFlags) *cobra.Command {
	var without, move []string
	cmd := &cobra.Command{
		Use:   "reattach GROUP",
		Short: "Attach a running group to an empty etcd",
		Long: `reattach writes the record of a running group to an etcd that is empty or stale. The group keeps its
state and its clients, and rejects the old etcd from then on. Every in-sync replica must respond or
be named in --without. Even one of those may have served alone, so pending work then becomes dead
letters, ordered streams are canceled, and a shard suspends its slots.

If the new etcd has other endpoints, list the peer addresses of all running replicas in --move.
They then use the endpoints in --etcd, with their current credentials, until they restart.

This command requires an operator certificate: see --tls.`,
		Example: `  understudyctl reattach greeter
  understudyctl reattach greeter --etcd new-etcd:2379 --move a:7001,b:7001 --without c`,
		Args: usage(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			// Otherwise the replicas would be sent to the default of --etcd, a loopback address.
			if len(move) > 0 && !cmd.Flags().Changed("etcd") {
				return usageError{errors.New("--move requires --etcd")}
			}
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				view, err := g.read(ctx)
				// read returns errNoPrimary if etcd lacks the group, which is what this command
				// repairs. view still lists the replicas that have registered there.
				if err != nil && !errors.Is(err, errNoPrimary) {
					return err
				}
				replicas := view.Replicas
				// Replicas that still use the old endpoints have not registered in this etcd, so
				// ask those in --move instead.
				if len(move) > 0 {
					if replicas, err = g.moveReplicas(ctx, move); err != nil {
						return err
					}
				}
				if err := g.reattach(ctx, replicas, without); err != nil {
					return err
				}
				fmt.Fprintf(cmd.OutOrStdout(), "re-attached group %s\n", g.name)
				// An excluded replica may have done the pending work, so that has become dead
				// letters.
				if len(without) > 0 {
					fmt.Fprintf(cmd.OutOrStdout(), "start the excluded replicas, and check for work that is held "+
						"back: understudyctl dead-letters list %s\n", g.name)
				}
				return nil
			})
		},
	}
	cmd.Flags().StringSliceVar(&without, "without", nil,
		"`names` of replicas that are stopped; writes that only they hold are lost")
	cmd.Flags().StringSliceVar(&move, "move", nil, "peer `addresses` of the replicas to switch to --etcd")
	return cmd
}

// moveReplicas switches the replicas at the given peer addresses to this command's etcd endpoints.
func (g *group) moveReplicas(ctx context.Context, addrs []string) (moved []election.Replica, err error) {
	for _, addr := range addrs {
		r := election.Replica{Member: election.Member{Name: "the replica"}, PeerAddr: addr}
		if err := g.mutate(ctx, r, func(c pb.AdminClient) error {
			_, err := c.SetEtcdEndpoints(ctx, &pb.SetEtcdEndpointsRequest{Group: g.name, Endpoints: g.etcd})
			return err
		}); err != nil {
			return nil, err
		}
		moved = append(moved, r)
	}
	return moved, nil
}

// reattach tries the replicas in turn, because etcd does not show which has the latest record.
func (g *group) reattach(ctx context.Context, replicas []election.Replica, without []string) error {
	var errs []error
	for _, r := range replicas {
		if slices.Contains(without, r.Name) {
			continue
		}
		err := g.mutate(ctx, r, func(c pb.AdminClient) error {
			_, err := c.Reattach(ctx, &pb.ReattachRequest{Group: g.name, Without: without})
			return err
		})
		if err == nil {
			return nil
		}
		errs = append(errs, err)
	}
	if errs == nil {
		return errors.New("no replica has registered in this etcd yet; if its endpoints are new, use --move")
	}
	return errors.Join(errs...)
}
