package main

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newInspect() *cobra.Command {
	s := &printer{}
	cmd := &cobra.Command{
		Use:   "inspect DIR...",
		Short: "Show what journals have on disk",
		Long: `inspect reads directories of journals, and changes nothing there. It reads all that a replica would read that is
started with them, and says what is damaged: its exit code is 1 then. Of several directories it names the one that has
most. No process may use them: stop the replica, or copy its directory meanwhile.

It needs neither etcd nor certificates.`,
		Example: `  understudyctl inspect /var/lib/greeter
  understudyctl inspect backup/a backup/b backup/c --output json`,
		Args: usage(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := s.check(); err != nil {
				return err
			}
			var all directories
			for _, dir := range args {
				d := &directory{Path: dir}
				if err := disk.Inspect(dir, d.read); err != nil {
					return err
				}
				all = append(all, d)
			}
			if err := s.write(cmd.OutOrStdout(), all, "  "); err != nil {
				return err
			}
			if slices.ContainsFunc(all, func(d *directory) bool { return d.Corrupt != "" }) {
				return errCorrupt
			}
			return nil
		},
	}
	s.register(cmd)
	return cmd
}

var errCorrupt = errors.New("something is damaged: a replica that is started with it puts that aside, and joins anew")

// A directory is what a journal's has.
type directory struct {
	Path            string
	Group, ID       string // of whom it is; empty: nobody's. ID is in hexadecimal
	Replica         string
	Durability      string
	Corrupt         string // why nothing of it can be used; empty: it can
	Incarnations    int    // of the replica, whose state this is; 0: there is none
	Checkpoint      uint64 // the turn that the cut is after
	CheckpointBytes int64
	Sessions        int    // as of the cut
	LastEntry       uint64 // the order is there up to this turn
	Epoch           uint64 // the last one of which something is there
}

type directories []*directory

func (d *directory) read(contents journal.Contents, durability string) error {
	d.Durability = durability
	if owner := contents.Owner; owner.Group != 0 {
		d.Group, d.ID, d.Replica = owner.Service, strconv.FormatUint(owner.Group, 16), owner.Replica
	}
	if contents.Corrupt != nil {
		d.Corrupt = contents.Corrupt.Error()
	}
	if d.Incarnations = len(contents.Incarnations); d.Incarnations == 0 {
		return nil
	}
	if contents.Checkpoint != nil {
		if err := d.readCheckpoint(contents.Checkpoint); err != nil {
			return err
		}
	}
	for record, err := range contents.Records {
		if err != nil {
			return err
		}
		var rec pb.JournalRecord
		if err := proto.Unmarshal(record, &rec); err != nil {
			return fmt.Errorf("%s has a record that isn't a replica's: %w", d.Path, err)
		}
		d.observeEpochs(rec.GetStarts())
		for _, r := range rec.GetOrder() {
			d.LastEntry, d.Epoch = max(d.LastEntry, r.GetFirst()+uint64(r.GetCount())-1), max(d.Epoch, r.GetEpoch())
		}
	}
	return nil
}

func (d *directory) readCheckpoint(open func() (journal.File, error)) error {
	file, err := open()
	if err != nil {
		return err
	}
	defer file.Close()
	state, err := checkpoint.Open(file, file.Size())
	if err != nil {
		return fmt.Errorf("%s: %w", d.Path, err)
	}
	h := state.History
	d.Checkpoint, d.CheckpointBytes, d.Sessions, d.LastEntry = h.GetExecuted(), file.Size(), len(h.GetSessions()), h.GetExecuted()
	d.observeEpochs(h.GetStarts())
	return nil
}

func (d *directory) observeEpochs(all []*pb.Start) {
	for _, s := range all {
		d.Epoch = max(d.Epoch, s.GetEpoch())
	}
}

func (all directories) table(w *strings.Builder) {
	rows := [][]string{{"DIRECTORY", "REPLICA", "GROUP", "ID", "DISK", "EPOCH", "CUT AT", "ORDER UP TO"}}
	for _, d := range all {
		row := []string{d.Path, d.Replica, d.Group, d.ID, d.Durability}
		if d.Incarnations > 0 {
			row = append(row, strconv.FormatUint(d.Epoch, 10), fmt.Sprintf("%d (%.1f MiB)", d.Checkpoint,
				float64(d.CheckpointBytes)/(1<<20)), strconv.FormatUint(d.LastEntry, 10))
		}
		for i := range rows[0] {
			if i == len(row) {
				row = append(row, "")
			}
			row[i] = cmp.Or(row[i], "-")
		}
		rows = append(rows, row)
	}
	align(w, rows)
	for _, d := range all {
		if d.Corrupt != "" {
			fmt.Fprintln(w, d.Corrupt)
		}
	}
	if len(all) > 1 {
		best := slices.MaxFunc(all, func(a, b *directory) int {
			return cmp.Or(cmp.Compare(a.Epoch, b.Epoch), cmp.Compare(a.LastEntry, b.LastEntry))
		})
		if slices.ContainsFunc(all, func(d *directory) bool { return d.Incarnations > 0 && d.ID != best.ID }) {
			fmt.Fprintln(w, "directories with different group IDs cannot be compared; each recovery creates a new ID")
			return
		}
		fmt.Fprintf(w, "%s has most\n", best.Path)
	}
}
