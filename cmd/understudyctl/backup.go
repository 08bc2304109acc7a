package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/client/pkg/v3/fileutil"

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
directory DIR/SERVICE-TIME. TIME is in UTC.

With --keep, it first deletes the .part files of the service's killed runs. A run in progress locks
DIR/SERVICE-TIME.lock, which protects its files. A successful backup then deletes the service's
oldest ones, and nothing else in DIR. It never deletes the backup of a group that has since been
replaced or re-created, because the new group may lack that data.

This command requires an operator certificate: see --tls.`,
		Example: `  understudyctl backup greeter /backups --keep 24`,
		Args:    usage(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			service := args[0]
			dir := args[1]
			name := service + "-" + time.Now().UTC().Format(backupTimeFormat)

			// Clean up first, because the files of killed runs may have filled the disk. A failure
			// to do so must not prevent the backup.
			var cleanupErr error
			if keep > 0 {
				cleanupErr = deleteKilledRuns(cmd.OutOrStdout(), dir, service)
			}

			unlock := lockRun(filepath.Join(dir, name))
			defer unlock()

			var sharded bool
			err := flags.withTransfer(cmd, service, func(ctx context.Context, g *group) error {
				view, err := g.readOnce(ctx)
				sharded = !view.ShardMap.IsZero()
				if sharded {
					return nil
				} else if err != nil {
					return err
				}
				name += ".snap"
				req := &pb.SaveSnapshotRequest{Group: service, AbortStreams: abortStreams}
				info, err := g.saveSnapshot(ctx, "", req, toFile(filepath.Join(dir, name)), io.Discard)
				if err == nil && info.IsShard {
					return errors.Join(fmt.Errorf("%s is only one shard, and the store has no shard map under that "+
						"name; pass the service's name, or run shards init", service),
						os.Remove(filepath.Join(dir, name)))
				}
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
			return errors.Join(cleanupErr, deleteOldBackups(cmd.OutOrStdout(), dir, service, name, keep-1))
		},
	}
	cmd.Flags().UintVar(&keep, "keep", 0, "`number` of backups to keep, including this one (default: all)")
	cmd.Flags().BoolVar(&abortStreams, "abort-streams", false, "as for snapshot save")
	return cmd
}

// isBackupName reports whether name has the form SERVICE-TIME.
func isBackupName(name, service string) bool {
	stamp, ok := strings.CutPrefix(name, service+"-")
	_, err := time.Parse(backupTimeFormat, stamp)
	return ok && err == nil
}

// lockRun creates and locks the file path.lock, which shows that the run that writes the backup
// path is in progress. If the process is killed, the file remains without its lock.
//
// A file system without locks must not prevent the backup. The run then has no lock file, so
// deleteKilledRuns ignores it.
func lockRun(path string) (unlock func()) {
	name := path + ".lock"
	lock, err := fileutil.TryLockFile(name, os.O_WRONLY|os.O_CREATE, 0o600)
	if err != nil {
		_ = os.Remove(name) // it may not have been created
		return func() {}
	}

	return func() {
		_ = lock.Close()    // the file is empty
		_ = os.Remove(name) // otherwise the next run deletes it
	}
}

// deleteKilledRuns deletes the files of each run of the service whose lock file in dir is unlocked.
func deleteKilledRuns(out io.Writer, dir, service string) error {
	// List the files before testing the locks. A run takes its lock before it creates a .part file,
	// so the list has no such file of a run that is just starting.
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		run, isLockFile := strings.CutSuffix(e.Name(), ".lock")
		if !isLockFile || !isBackupName(run, service) {
			continue
		}

		lock, lockErr := fileutil.TryLockFile(filepath.Join(dir, e.Name()), os.O_WRONLY, 0)
		if lockErr != nil { // the run is in progress, or nothing shows that it has ended
			continue
		}
		err = errors.Join(err, lock.Close(), deleteRun(out, dir, run, entries))
	}
	return err
}

// deleteRun deletes the .part files of a run among the entries of dir. It deletes the lock file
// last, so that a later run can finish the work.
func deleteRun(out io.Writer, dir, run string, entries []os.DirEntry) error {
	for _, e := range entries {
		if !strings.HasPrefix(e.Name(), run+".") || !strings.HasSuffix(e.Name(), ".part") {
			continue
		}

		part := filepath.Join(dir, e.Name())
		fmt.Fprintln(out, "deleting", part, "because its run was killed")
		if err := os.RemoveAll(part); err != nil {
			return err
		}
	}
	return os.RemoveAll(filepath.Join(dir, run+".lock"))
}

// deleteOldBackups deletes the service's backups in dir, except for latest and the newest keep
// earlier ones. A backup stays unless latest has all its groups: otherwise a group that was lost
// and created empty would expire its own data.
func deleteOldBackups(out io.Writer, dir, service, latest string, keep uint) error {
	entries, err := os.ReadDir(dir) // sorted by name
	var older []string
	for _, e := range entries {
		// A later name is from a clock that was ahead, and must not displace the newest backups.
		if isBackupName(strings.TrimSuffix(e.Name(), ".snap"), service) && e.Name() < latest {
			older = append(older, filepath.Join(dir, e.Name()))
		}
	}
	current := groupIDs(filepath.Join(dir, latest))
	isGone := func(id string) bool { return !slices.Contains(current, id) }
	for ; uint(len(older)) > keep; older = older[1:] {
		if ids := groupIDs(older[0]); len(ids) == 0 || slices.ContainsFunc(ids, isGone) {
			fmt.Fprintln(out, "keeping", older[0], "because it is unreadable or has another group's data")
			continue
		}
		fmt.Fprintln(out, "deleting", older[0])
		err = errors.Join(err, os.RemoveAll(older[0]))
	}
	return err
}

// groupIDs returns the IDs of the groups in a backup, or nil if it cannot read all of them.
func groupIDs(backup string) (ids []string) {
	files := []string{backup}
	if entries, err := os.ReadDir(backup); err == nil {
		files = nil
		for _, e := range entries {
			if filepath.Ext(e.Name()) == ".snap" {
				files = append(files, filepath.Join(backup, e.Name()))
			}
		}
	}
	for _, file := range files {
		err := withSnapshotFile(file, nil, func(_ *os.File, info *snapshotInfo) error {
			ids = append(ids, info.ID)
			return nil
		})
		if err != nil {
			return nil
		}
	}
	return ids
}
