package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/schollz/progressbar/v3"
	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/durable"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// transferTimeout replaces the default of --timeout for commands that copy the state.
const transferTimeout = time.Hour

func newSnapshot(flags *globalFlags) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "snapshot",
		Short: "Back up and restore a group",
		Args:  usage(cobra.NoArgs),
		RunE:  func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(newSnapshotSave(flags), newSnapshotStatus(), newSnapshotRestore(flags))
	return cmd
}

func newSnapshotSave(flags *globalFlags) *cobra.Command {
	s := &saver{flags: flags}
	cmd := &cobra.Command{
		Use:   "save GROUP FILE",
		Short: "Save the state of a running group, or a past state from an archive, to a file",
		Long: `save copies the primary's state while the group serves. The snapshot includes every call that was
acknowledged before the command started. That requires an operator certificate: see --tls.

With --from ADDR, it trusts you that this replica is the latest primary, and does not ask etcd.

With --from ARCHIVE, it saves a past state instead: the latest one, or the one that --before,
--through or --at selects. The file has a checkpoint and the entries after it, which snapshot restore
or understudytest.ReplayFile executes. The command names the release that a restore needs. If several
timelines have the point, it requires --timeline.

` + timeHelp + "\n\n" + archiveHelp + `

FILE is replaced only by a complete, verified snapshot. It contains the service's data and the
group's secret, unencrypted. If FILE is -, the snapshot is verified in the temporary directory and
then written to standard output. --timeout defaults to one hour.`,
		Example: `  understudyctl snapshot save greeter greeter.snap
  understudyctl snapshot save bank good.snap --from s3://acme/prod --before 21128
  understudyctl snapshot save bank yesterday.snap --from s3://acme/prod --since 48h --at 24h`,
		Args: usage(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error { return s.run(cmd, args[0], args[1]) },
	}
	cmd.Flags().StringVar(&s.from, "from", "", "the `source`: an archive, or the peer address of the primary "+
		"while etcd is down, or of a replica whose journal has failed")
	cmd.Flags().BoolVar(&s.abortStreams, "abort-streams", false,
		"abort streams that block the snapshot for 10 s, instead of failing")
	s.exporter.register(cmd)
	return cmd
}

// saver holds the flags of snapshot save.
type saver struct {
	flags        *globalFlags
	from         string
	abortStreams bool
	exporter     exporter
}

func (s *saver) run(cmd *cobra.Command, name, file string) error {
	to := toFile(file)
	summary := cmd.OutOrStdout()
	var buffer *os.File
	if file == stdio {
		if isTerminal(cmd.OutOrStdout()) {
			return usageError{errors.New("a snapshot is binary; redirect the standard output")}
		}
		f, release, err := newBuffer()
		if err != nil {
			return err
		}
		defer release()

		buffer = f
		to = func(write func(*os.File) error) error { return write(buffer) }
		summary = cmd.ErrOrStderr()
	}

	info, err := s.save(cmd, name, to)
	if err != nil {
		return err
	}

	if file == stdio {
		if _, err := io.Copy(cmd.OutOrStdout(), io.NewSectionReader(buffer, 0, info.Bytes)); err != nil {
			return err
		}
	}
	return (&printer{output: "table"}).write(summary, info, "")
}

// A destination calls write with an empty file, and keeps what it writes unless it fails.
type destination func(write func(*os.File) error) error

// toFile returns the destination that replaces path atomically.
func toFile(path string) destination {
	return func(write func(*os.File) error) error { return durable.WriteFile(path, write) }
}

// save writes a verified snapshot of the named group.
func (s *saver) save(cmd *cobra.Command, name string, to destination) (info *snapshotInfo, err error) {
	isAddress := strings.Contains(s.from, ":") && !isArchive(s.from)
	if s.from != "" && !isAddress {
		return s.exporter.export(cmd, name, s.from, to)
	}

	// To ignore --before would save the damaged state in a file that the operator takes for good.
	if changed := changedFlags(cmd, exportFlags...); len(changed) > 0 {
		return nil, usageError{fmt.Errorf("%s requires --from with the location of an archive", changed[0])}
	}

	err = s.flags.withTransfer(cmd, name, func(ctx context.Context, g *group) (err error) {
		bar := newProgressBar(cmd.ErrOrStderr(), "saving", -1)
		defer bar.Close()
		req := &pb.SaveSnapshotRequest{Group: name, AbortStreams: s.abortStreams}
		info, err = g.saveSnapshot(ctx, s.from, req, to, bar)
		return err
	})
	if err == nil && info.IsShard {
		fmt.Fprintln(cmd.ErrOrStderr(), "this is one shard of a service; shards save backs up all of them")
	}

	// The replica cannot verify itself here: it may hold the last copy, without etcd or backups.
	if err == nil && isAddress {
		fmt.Fprintln(cmd.ErrOrStderr(), "etcd was not asked which replica is the primary; if another one has "+
			"taken over, this snapshot lacks its calls, so check the other replicas before you stop them")
	}
	return info, err
}

// saveSnapshot writes a verified snapshot, and a copy to progress.
// from is as for snapshotSource.
func (g *group) saveSnapshot(
	ctx context.Context, from string, req *pb.SaveSnapshotRequest, to destination, progress io.Writer,
) (info *snapshotInfo, err error) {
	source, err := g.snapshotSource(ctx, from)
	if err != nil {
		return nil, err
	}
	err = to(func(f *os.File) (err error) {
		if err = g.download(ctx, source, req, io.MultiWriter(f, progress)); err == nil {
			info, err = readSnapshotInfo(f)
		}
		return err
	})
	return info, err
}

func newSnapshotStatus() *cobra.Command {
	p := &printer{}
	a := &archiveFlags{}
	cmd := &cobra.Command{
		Use:   "status FILE|ARCHIVE",
		Short: "Verify and summarize a snapshot file or an archive",
		Long: `status verifies a snapshot file, or the standard input if FILE is -.

Given an archive, it downloads and verifies every object. It prints the restorable ranges of each
timeline, with their releases. If objects are damaged or missing, it names them and exits with code 1.
A timeline that was superseded before it got a base causes only a warning.

` + archiveHelp,
		Example: `  understudyctl snapshot status greeter.snap --output json
  understudyctl snapshot status s3://acme/prod --identity key.txt`,
		Args: usage(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := p.check(); err != nil {
				return err
			}
			if isArchive(args[0]) {
				return a.verify(cmd, args[0], p)
			}
			return withSnapshotFile(args[0], cmd.InOrStdin(), func(_ *os.File, info *snapshotInfo) error {
				return p.write(cmd.OutOrStdout(), info, "  ")
			})
		},
	}
	p.register(cmd)
	a.register(cmd)
	return cmd
}

// stdio is the file name that stands for the standard input or output.
const stdio = "-"

// newBuffer returns a temporary file for a snapshot. It unlinks the file at once, so that a killed
// command leaves no unencrypted data behind. Windows allows that only in release.
func newBuffer() (_ *os.File, release func(), _ error) {
	f, err := os.CreateTemp("", "understudy-snapshot-")
	if err != nil {
		return nil, nil, err
	}

	isUnlinked := os.Remove(f.Name()) == nil
	return f, func() {
		_ = f.Close() // its contents are no longer needed
		if !isUnlinked {
			_ = os.Remove(f.Name()) // the command's result does not depend on it
		}
	}, nil
}

// withSnapshotFile verifies the snapshot at path, and calls use. It buffers the standard input in a
// temporary file, because the checksum is at the end.
func withSnapshotFile(path string, stdin io.Reader, use func(*os.File, *snapshotInfo) error) error {
	verifyAndUse := func(f *os.File) error {
		info, err := readSnapshotInfo(f)
		if err != nil {
			return err
		}
		return use(f, info)
	}

	if path != stdio {
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		return verifyAndUse(f)
	}

	buffer, release, err := newBuffer()
	if err != nil {
		return err
	}
	defer release()

	if _, err := io.Copy(buffer, stdin); err != nil {
		return err
	}
	if _, err := buffer.Seek(0, io.SeekStart); err != nil {
		return err
	}
	return verifyAndUse(buffer)
}

// withTransfer is like withGroup, but the command's timeout defaults to transferTimeout.
func (flags *globalFlags) withTransfer(cmd *cobra.Command, name string, f func(context.Context, *group) error) error {
	return flags.withGroup(cmd, name, func(ctx context.Context, g *group) error {
		if cmd.Flags().Changed("timeout") {
			return f(ctx, g)
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), transferTimeout)
		defer cancel()
		return f(ctx, g)
	})
}

// readOnce is like read, with a timeout of its own.
func (g *group) readOnce(ctx context.Context) (election.State, error) {
	ctx, cancel := context.WithTimeout(ctx, g.timeout)
	defer cancel()
	return g.read(ctx)
}

// snapshotSource returns the replica at addr, or the primary if addr is empty.
func (g *group) snapshotSource(ctx context.Context, addr string) (election.Replica, error) {
	if addr != "" {
		return election.Replica{Member: election.Member{Name: "the replica"}, PeerAddr: addr}, nil
	}
	view, err := g.readOnce(ctx)
	primary, ok := view.Locate(view.Primary)
	if !ok {
		return primary, cmp.Or(err, errNoPrimary)
	}
	return primary, err
}

func (g *group) download(ctx context.Context, from election.Replica, req *pb.SaveSnapshotRequest, w io.Writer) error {
	return g.callAdmin(from, func(c pb.AdminClient) error {
		stream, err := c.SaveSnapshot(ctx, req)
		if err != nil {
			return err
		}
		return snapshot.ReceiveChunks(w, stream.Recv)
	})
}

// newProgressBar returns a writer that shows its progress on w, if that is a terminal. size is -1
// if it is unknown.
func newProgressBar(w io.Writer, action string, size int64) io.WriteCloser {
	if !isTerminal(w) {
		w = io.Discard
	}
	return progressbar.NewOptions64(size, progressbar.OptionSetWriter(w), progressbar.OptionSetDescription(action),
		progressbar.OptionShowBytes(true), progressbar.OptionShowCount(), progressbar.OptionClearOnFinish(),
		progressbar.OptionThrottle(100*time.Millisecond),
		progressbar.OptionSetSpinnerChangeInterval(0)) // in v3.19.1 its timer races with Write
}

// snapshotInfo summarizes a snapshot file.
type snapshotInfo struct {
	Group, ID   string // ID is hexadecimal
	Versions    string
	Protocol    uint32
	SavedAt     time.Time
	LastEntry   uint64
	ParkedTurns int  // calls that were waiting for a side effect
	IsShard     bool `json:",omitempty"`
	Bytes       int64
	Checksum    string // SHA-256 of the file without its last 32 bytes

	origin [][]string // further rows of the table, for a file that was just saved from an archive
}

// readSnapshotInfo verifies all of f.
func readSnapshotInfo(f *os.File) (*snapshotInfo, error) {
	stat, err := f.Stat()
	if err != nil {
		return nil, err
	}
	a, err := snapshot.Open(io.NewSectionReader(f, 0, stat.Size()))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", f.Name(), err)
	}
	h := a.Header
	info := &snapshotInfo{
		Group: h.GetGroup(), ID: fmt.Sprintf("%x", h.GetGroupId()), Versions: h.GetVersions(),
		Protocol: h.GetProtocol(), SavedAt: time.UnixMicro(h.GetSavedAt()).UTC(),
		LastEntry:   a.CheckpointHeader.GetExecuted(),
		ParkedTurns: len(a.CheckpointHeader.GetParkedTurns()),
		IsShard:     a.CheckpointHeader.GetShard() != nil, Bytes: stat.Size(), Checksum: fmt.Sprintf("%x", a.Checksum),
	}
	if err := info.readLog(a); err != nil {
		return nil, fmt.Errorf("%s: %w", f.Name(), err)
	}
	return info, nil
}

// readLog updates s with the entries that follow the file's checkpoint.
func (s *snapshotInfo) readLog(a *snapshot.File) error {
	for record, err := range a.Records {
		if err != nil {
			return err
		}
		var rec pb.JournalRecord
		if err := proto.Unmarshal(record, &rec); err != nil {
			return fmt.Errorf("decode journal record: %w", err)
		}

		for _, r := range rec.GetOrder() {
			s.LastEntry = max(s.LastEntry, r.GetFirst()+uint64(r.GetCount())-1)
		}
		// The group may have become a shard after the checkpoint.
		for _, m := range rec.GetMessages() {
			if m.GetIsCommand() && len(changedSlots(m.GetMessage())) > 0 {
				s.IsShard = true
			}
		}
	}
	return nil
}

// changedSlots returns the records of slots that an encoded pb.Command sets, if any.
func changedSlots(message []byte) []*pb.Slot {
	var command pb.Command
	if proto.Unmarshal(message, &command) != nil {
		return nil
	}
	return command.GetShard().GetSlots()
}

func (s *snapshotInfo) table(b *strings.Builder) {
	rows := [][]string{
		{"group", fmt.Sprintf("%s (%s)", s.Group, s.ID)},
		{"version", cmp.Or(versionOf(s.Versions), "-")},
		{"saved at", s.SavedAt.Format(time.RFC3339)},
		{"last entry", fmt.Sprint(s.LastEntry)},
		{"parked turns", fmt.Sprint(s.ParkedTurns)},
		{"bytes", fmt.Sprint(s.Bytes)},
		{"checksum", s.Checksum},
	}
	align(b, append(rows, s.origin...))
}
