package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/archive"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newSnapshotRestore(flags *globalFlags) *cobra.Command {
	var replaces string
	cmd := &cobra.Command{
		Use:   "restore GROUP FILE|DIR",
		Short: "Re-create a group from a snapshot file or a journal directory",
		Long: `restore verifies a snapshot file, or the journal directory of a stopped replica, and sends it to a
replica, which creates a new group from it. It never replaces a running group or a journal. If FILE
is -, it reads the snapshot from the standard input.

In a new cluster, run restore first and then start the replicas. The command reserves the group's
name, so that they do not create an empty group. That requires write access to etcd.

If etcd has the group, stop all replicas, start them with empty directories, and pass the ID from
status to --replaces. Writes that are not in the snapshot are lost.

--timeout defaults to one hour. This command requires an operator certificate: see --peers-cert.`,
		Example: `  understudyctl snapshot restore greeter greeter.snap
  understudyctl snapshot restore greeter old/a --replaces 4f1c06d4b8a3e57a`,
		Args: usage(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			r := &restorer{out: cmd.OutOrStdout(), progress: cmd.ErrOrStderr()}
			if replaces != "" {
				if r.replaces, err = parseID(replaces); err != nil {
					return err
				}
			}
			return flags.withTransfer(cmd, args[0], func(ctx context.Context, g *group) error {
				r.group = g
				return withSource(args[1], cmd.InOrStdin(), func(s restoreSource) error { return r.restore(ctx, s) })
			})
		},
	}
	cmd.Flags().StringVar(&replaces, "replaces", "", "`ID` of the stopped group to discard")
	return cmd
}

// restoreSource is a verified snapshot file or journal.
type restoreSource struct {
	group    string
	protocol uint32
	size     int64                 // in bytes, or -1 if unknown
	write    func(io.Writer) error // writes the snapshot file
}

// withSource verifies the file or directory at path, and calls use.
func withSource(path string, stdin io.Reader, use func(restoreSource) error) error {
	if stat, err := os.Stat(path); err == nil && stat.IsDir() && path != stdio {
		return disk.Inspect(path, func(c journal.Contents, _ string) error {
			if c.Checkpoint == nil {
				return fmt.Errorf("%s: %w", path, cmp.Or(c.Corrupt, errors.New("the journal is empty")))
			}
			return use(restoreSource{c.Owner.Service, wire.Protocol, -1,
				func(w io.Writer) error { return archiveJournal(w, c) }})
		})
	}
	return withSnapshotFile(path, stdin, func(f *os.File, info *snapshotInfo) error {
		return use(restoreSource{info.Group, info.Protocol, info.Bytes, func(w io.Writer) error {
			_, err := io.Copy(w, f)
			return err
		}})
	})
}

// archiveJournal writes a journal as a snapshot file.
func archiveJournal(w io.Writer, c journal.Contents) error {
	file, err := c.Checkpoint()
	if err != nil {
		return err
	}
	defer file.Close()
	o := c.Owner
	header := &pb.SnapshotHeader{Group: o.Service, GroupId: o.Group, Replica: o.Replica, Secret: o.Secret}
	return archive.Write(w, header, func(w io.Writer) error {
		_, err := io.Copy(w, io.NewSectionReader(file, 0, file.Size()))
		return err
	}, c.Records)
}

// restorer runs one restore command.
type restorer struct {
	*group
	replaces      uint64 // the ID of the group to discard
	out, progress io.Writer
}

func (r *restorer) restore(ctx context.Context, source restoreSource) error {
	if source.group != r.name {
		return fmt.Errorf("the snapshot belongs to group %q, not to %q", source.group, r.name)
	}
	view, err := r.readOnce(ctx)
	if errors.Is(err, errNoPrimary) {
		err = r.reserve(ctx, view, source.protocol)
	}
	if err != nil {
		return err
	}
	to, err := r.awaitReplica(ctx)
	if err != nil {
		return err
	}
	return r.mutate(ctx, to, func(c pb.AdminClient) error {
		stream, err := c.RestoreSnapshot(ctx)
		if err == nil {
			err = r.upload(stream.Send, source)
		}
		if err != nil && (stream == nil || !errors.Is(err, io.EOF)) { // after io.EOF the response has the cause
			return err
		}
		fmt.Fprintf(r.progress, "waiting for %s to restore the state; its log reports any delay\n", to.Name)
		resp, err := stream.CloseAndRecv()
		if err == nil {
			fmt.Fprintf(r.out, "%s is the primary of the restored group %x\n", to.Name, resp.GetId())
		}
		return err
	})
}

func (r *restorer) upload(send func(*pb.RestoreSnapshotRequest) error, source restoreSource) error {
	if err := send(&pb.RestoreSnapshotRequest{Group: r.name, Replaces: r.replaces}); err != nil {
		return err
	}
	bar := newProgressBar(r.progress, "sending", source.size)
	defer bar.Close()
	return source.write(io.MultiWriter(bar, archive.ChunkWriter(func(chunk []byte) error {
		return send(&pb.RestoreSnapshotRequest{Chunk: chunk})
	})))
}

// reserve creates a placeholder group, so that replicas wait instead of serving an empty state.
func (r *restorer) reserve(ctx context.Context, view election.State, protocol uint32) error {
	if len(view.Replicas) > 0 {
		return fmt.Errorf(
			"the store has no group, but replica %s is running; keep its state with reattach, or stop it",
			view.Replicas[0].Name)
	}
	const unreachable = "restore.invalid:1"
	self := election.Replica{Member: election.Member{Name: "snapshot-restore", Incarnation: rand.Uint64() | 1},
		Addr: unreachable, PeerAddr: unreachable, Protocol: protocol}
	reg, err := r.store.Register(ctx, self, election.Member{})
	if err == nil {
		defer reg.Close(ctx)
		_, err = r.store.Create(ctx, election.Group{ID: self.Incarnation, Protocol: protocol,
			Level: understudy.Stable.String(), Reserved: true}, reg)
	}
	if err != nil {
		return fmt.Errorf("reserve the group's name: %w", err)
	}
	return nil
}

// awaitReplica waits until the group is down, and returns a replica that may become its primary.
func (r *restorer) awaitReplica(ctx context.Context) (election.Replica, error) {
	prompt := sync.OnceFunc(func() {
		fmt.Fprintln(r.progress, "waiting for a replica; start the replicas now, with empty directories")
	})
	for {
		view, err := r.readOnce(ctx)
		if err != nil {
			return election.Replica{}, err
		}
		if view.Group.Reserved {
			r.replaces = view.Group.ID
		}
		running := func(p election.Replica) bool { return view.Eligible(p) && r.probe(ctx, p) != nil }
		switch {
		case slices.ContainsFunc(view.Replicas, running):
			return election.Replica{}, fmt.Errorf("group %x is running; to discard its state, stop all replicas, "+
				"start them with empty directories and without WithDevelopment, and pass --replaces %[1]x",
				view.Group.ID)
		case view.Group.ID != r.replaces:
			return election.Replica{}, fmt.Errorf("the store has group %x; to discard it, pass --replaces %[1]x",
				view.Group.ID)
		case view.IsDown():
			for _, p := range view.Replicas {
				// Do not skip a replica that fails the probe: the upload reports the cause.
				// A quarantine is no obstacle, because the snapshot replaces the state.
				if st := r.probe(ctx, p); st.GetIneligible() == "" || st.GetQuarantine() != "" {
					return p, nil
				}
			}
		}
		prompt()
		select {
		case <-time.After(200 * time.Millisecond):
		case <-ctx.Done():
			return election.Replica{}, fmt.Errorf("wait for a replica: %w", context.Cause(ctx))
		}
	}
}

// probe returns p's status, or nil if p does not respond. A registration outlasts a killed process.
func (r *restorer) probe(ctx context.Context, p election.Replica) (status *pb.ReplicaStatus) {
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	_ = r.callAdmin(p, func(c pb.AdminClient) error {
		resp, err := c.Status(ctx, &pb.StatusRequest{Group: r.name})
		status = resp.GetReplica()
		return err
	})
	return status
}
