package main

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
)

func newCreate(flags *globalFlags) *cobra.Command {
	return &cobra.Command{
		Use:   "create GROUP...",
		Short: "Create new groups",
		Long: `create records that a group is new. The first of its replicas to read that creates the group, with its
own options and state. Tables start empty. If the service keeps its own state, load the same data into
every replica. The replicas may be started before or after this command. A shard's group is named
SERVICE.SHARD. The command does not change a group that exists.

Run it once, and never from a start script. A group whose record etcd has lost looks like a new one,
and needs reattach or snapshot restore instead. This command needs write access to etcd.`,
		Example: `  understudyctl create greeter
  understudyctl create bank.s1 bank.s2`,
		Args:              usage(cobra.MinimumNArgs(1)),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			for _, name := range args {
				err := flags.withGroup(cmd, name, func(ctx context.Context, g *group) error {
					return g.create(ctx, cmd.OutOrStdout())
				})
				if err != nil {
					return fmt.Errorf("create %s: %w", name, err)
				}
			}
			return nil
		},
	}
}

func (g *group) create(ctx context.Context, out io.Writer) error {
	switch err := g.store.AllowCreate(ctx); {
	case errors.Is(err, election.ErrExists):
		fmt.Fprintln(out, g.name, "already exists")
	case errors.Is(err, election.ErrAlive):
		return errors.New("a replica is registered, so the store may have lost the group; " +
			"keep the replicas running and use understudyctl reattach")
	case err != nil:
		return err
	default:
		fmt.Fprintln(out, g.name, "starts with its first replica")
	}
	return nil
}
