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
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newInspect() *cobra.Command {
	p := &printer{}
	cmd := &cobra.Command{
		Use:   "inspect DIR...",
		Short: "Verify and summarize journal directories",
		Long: `inspect reads journal directories as a starting replica would, without modifying them. It exits with
code 1 if one is corrupt. Given several directories, it names the one with the newest data. The
directories must not be in use: stop the replica, or inspect a copy.

It needs neither etcd nor certificates.`,
		Example: `  understudyctl inspect /var/lib/greeter
  understudyctl inspect backup/a backup/b backup/c --output json`,
		Args: usage(cobra.MinimumNArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := p.check(); err != nil {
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
			if err := p.write(cmd.OutOrStdout(), all, "  "); err != nil {
				return err
			}
			if slices.ContainsFunc(all, func(d *directory) bool { return d.Corrupt != "" }) {
				return errCorrupt
			}
			return nil
		},
	}
	p.register(cmd)
	return cmd
}

var errCorrupt = errors.New("a journal is corrupt; a replica started with it moves it aside and rejoins the group")

// directory summarizes one journal directory.
type directory struct {
	Path            string
	Group, ID       string // the owning group's name and hexadecimal ID; empty if the journal is unused
	Replica         string
	Durability      string
	Corrupt         string // why the journal is unusable, or empty
	Protocol        uint32 // highest protocol version in the journal
	Incarnations    int    // number of replica incarnations that wrote the journal; 0 if it has no state
	Checkpoint      uint64 // order number of the last entry in the checkpoint
	CheckpointBytes int64
	Sessions        int    // open sessions in the checkpoint
	LastEntry       uint64 // order number of the last entry
	Epoch           uint64 // highest epoch in the journal
}

type directories []*directory

func (d *directory) read(contents journal.Contents, durability string) error {
	d.Durability = durability
	if owner := contents.Owner; owner.Group != 0 {
		d.Group = owner.Service
		d.ID = strconv.FormatUint(owner.Group, 16)
		d.Replica = owner.Replica
	}
	if contents.Corrupt != nil {
		d.Corrupt = contents.Corrupt.Error()
	}
	d.Incarnations = len(contents.Incarnations)
	if d.Incarnations == 0 {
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
			return fmt.Errorf("decode journal record in %s: %w", d.Path, err)
		}
		d.Protocol = max(d.Protocol, rec.GetProtocol())
		d.observeEpochs(rec.GetStarts())
		for _, r := range rec.GetOrder() {
			d.LastEntry = max(d.LastEntry, r.GetFirst()+uint64(r.GetCount())-1)
			d.Epoch = max(d.Epoch, r.GetEpoch())
		}
	}
	return format.CheckProtocol(d.Path+" has protocol", d.Protocol, wire.Protocol)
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
	h := state.Header
	d.Protocol = h.GetProtocol()
	d.Checkpoint = h.GetExecuted()
	d.CheckpointBytes = file.Size()
	d.Sessions = len(h.GetSessions())
	d.LastEntry = h.GetExecuted()
	d.observeEpochs(h.GetStarts())
	return nil
}

func (d *directory) observeEpochs(all []*pb.Start) {
	for _, s := range all {
		d.Epoch = max(d.Epoch, s.GetEpoch())
	}
}

func (all directories) table(w *strings.Builder) {
	rows := [][]string{{"DIRECTORY", "REPLICA", "GROUP", "ID", "DISK", "EPOCH", "CHECKPOINT", "LAST ENTRY"}}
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
		fmt.Fprintf(w, "%s has the newest data\n", best.Path)
	}
}
