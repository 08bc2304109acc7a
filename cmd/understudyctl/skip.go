package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
)

func newSkip(flags *globalFlags) *cobra.Command {
	var undo, force bool
	cmd := &cobra.Command{
		Use:   "skip GROUP ENTRY",
		Short: "Skip an entry that crashes every replica",
		Long: `skip ends a crash loop. ENTRY is the ID in the replicas' log line "crash loop"; status shows it too.

To keep all data, restart the replicas with a fixed handler or more memory instead. skip drops the
one entry and keeps everything else. Side effects that the entry has already performed are not
undone.

The decision is stored in etcd, so it applies to all replicas, including those that are down. It
needs an etcd user that may write the group's keys. It is refused while the primary reports that it
is ready, because that primary may have executed the entry; this check needs a peer certificate
(see --tls).`,
		Example:           `  understudyctl skip greeter call-42-9f3a61c0`,
		Args:              usage(cobra.ExactArgs(2)),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			entry := args[1]
			if _, err := election.ParseEntryID(entry); err != nil {
				return usageError{err}
			}
			g, err := flags.open(args[0])
			if err != nil {
				return err
			}
			defer g.close()
			if !undo && !force {
				if err := g.checkNotServing(cmd.Context()); err != nil {
					return err
				}
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), flags.timeout)
			defer cancel()
			if err := g.store.Skip(ctx, entry, !undo); err != nil {
				return err
			}
			verb := "skip"
			if undo {
				verb = "no longer skip"
			}
			fmt.Fprintf(cmd.OutOrStdout(), "the replicas of %s %s %s\n", g.name, verb, entry)
			return nil
		},
	}
	cmd.Flags().BoolVar(&undo, "undo", false, "withdraw a skip that the group has not applied")
	cmd.Flags().BoolVar(&force, "force", false, "skip the entry even if the primary is ready")
	return cmd
}

// checkNotServing returns an error if the group has a ready primary.
func (g *group) checkNotServing(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, g.timeout)
	defer cancel()
	st, err := g.collectStatus(ctx)
	if errors.Is(err, errNoPrimary) { // an operator may skip an entry before restoring its journal
		return nil
	}
	if err != nil {
		return err
	}
	for _, r := range st.Replicas {
		if s := r.Status; s != nil && s.Role == replica.RolePrimary && s.NotReadyReason == "" {
			return fmt.Errorf("%s is serving and may have executed the entry; if it still crashes, use --force", r.Name)
		}
	}
	return nil
}
