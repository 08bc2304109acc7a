package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// backupTimeFormat is the time in a backup's name. Names sort by it, and have no colon.
const backupTimeFormat = "20060102T150405.000Z"

func newBackup(flags *globalFlags) *cobra.Command {
	var keep uint
	var abortStreams bool
	cmd := &cobra.Command{
		Use:   "backup SERVICE DIR",
		Short: "Save a service under a dated name, and delete its oldest backups",
		Long: `backup runs snapshot save to DIR/SERVICE-TIME.snap or, for a sharded service, shards save to the
directory DIR/SERVICE-TIME. TIME is in UTC. With --keep, a successful backup then deletes the
service's oldest ones, and nothing else in DIR.

This command requires an operator certificate: see --peers-cert.`,
		Example: `  understudyctl backup greeter /backups --keep 24`,
		Args:    usage(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			service, dir := args[0], args[1]
			name := service + "-" + time.Now().UTC().Format(backupTimeFormat)
			var sharded bool
			err := flags.withTransfer(cmd, service, func(ctx context.Context, g *group) error {
				view, err := g.readOnce(ctx)
				if sharded = !view.ShardMap.IsZero(); sharded {
					return nil
				} else if err != nil {
					return err
				}
				name += ".snap"
				req := &pb.SaveSnapshotRequest{Group: service, AbortStreams: abortStreams}
				_, err = g.saveSnapshot(ctx, "", req, filepath.Join(dir, name), io.Discard)
				return err
			})
			if sharded {
				err = flags.withMover(cmd, service, 0, func(ctx context.Context, r *shardsRun) error {
					return r.save(ctx, filepath.Join(dir, name), abortStreams)
				})
			}
			if err != nil {
				return err
			}
			fmt.Fprintln(cmd.OutOrStdout(), "saved", filepath.Join(dir, name))
			if keep == 0 {
				return nil
			}
			return deleteOldBackups(cmd.OutOrStdout(), dir, service, name, keep-1)
		},
	}
	cmd.Flags().UintVar(&keep, "keep", 0, "`number` of backups to keep, including this one (default: all)")
	cmd.Flags().BoolVar(&abortStreams, "abort-streams", false, "as for snapshot save")
	return cmd
}

// deleteOldBackups deletes the service's backups in dir, except for latest and the newest keep
// others. latest is exempt because the clock may have been set back.
func deleteOldBackups(out io.Writer, dir, service, latest string, keep uint) error {
	entries, err := os.ReadDir(dir) // sorted by name
	var older []string
	for _, e := range entries {
		stamp, ok := strings.CutPrefix(strings.TrimSuffix(e.Name(), ".snap"), service+"-")
		if _, parseErr := time.Parse(backupTimeFormat, stamp); ok && parseErr == nil && e.Name() != latest {
			older = append(older, filepath.Join(dir, e.Name()))
		}
	}
	for ; uint(len(older)) > keep; older = older[1:] {
		fmt.Fprintln(out, "deleting", older[0])
		err = errors.Join(err, os.RemoveAll(older[0]))
	}
	return err
}
