package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/durable"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// listRetryTimeout is how long list waits for a group, so that it reports a failed one promptly.
const listRetryTimeout = time.Second

func newShardsList(flags *globalFlags) *cobra.Command {
	// The printer adds the flag --output, checks it, and writes a table or JSON.
	p := &printer{}
	var keys []string
	cmd := &cobra.Command{
		Use:   "list SERVICE",
		Short: "Show the slots of each group",
		Long: `list asks every group which slots it serves. Its exit code is 4 if a group does not respond, or if a
slot is moving or has no owner. Computing the sizes takes time in proportion to the number of rows.
It waits 1 s for a group that does not respond; see --timeout.`,
		Example: `  understudyctl shards list bank --key alice`,
		Args:    usage(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := p.check(); err != nil {
				return err
			}
			// The mover is the client that asks the groups for their slots; r embeds it.
			return flags.withMover(cmd, args[0], listRetryTimeout, func(ctx context.Context, r *shardsRun) error {
				var stored []string
				for _, key := range keys {
					// Convert the typed text to the stored key, with a warning if it is ambiguous.
					stored = append(stored, parseExactKey(cmd.ErrOrStderr(), key))
				}
				list, err := r.list(ctx, stored)
				if err == nil {
					err = p.write(r.out, list, "  ") // the indentation of JSON
				}
				if err == nil && len(list.Problems) > 0 {
					return errDegraded // selects the exit code 4
				}
				return err
			})
		},
	}
	p.register(cmd)
	cmd.Flags().StringArrayVar(&keys, "key", nil, "also show the slot and group of this `key`; may be repeated")
	return cmd
}

// shardList is the output of the shards list command.
type shardList struct {
	Service    string
	MapVersion uint64
	Groups     []shardSummary
	Keys       []keyLocation `json:",omitempty"`
	Problems   []string
}

type shardSummary struct {
	Group  string
	Slots  int    // that it serves
	Ranges string // of those slots, in the format of --slots
	Bytes  uint64 // of their keys and values
	Error  string // why the group did not respond
}

type keyLocation struct {
	Key, Group string
	Slot       int
}

// list asks every group for its slots, and returns the result of shards list. It also locates each
// of the stored keys.
func (r *shardsRun) list(ctx context.Context, keys []string) (*shardList, error) {
	l, err := r.Survey(ctx, true) // with the sizes of the slots
	if err == nil {
		// Fail if the store has no shard map. A silent group is only listed with its error.
		err = l.CheckSharded()
	}
	if err != nil {
		return nil, err
	}
	list := &shardList{Service: l.Service, MapVersion: l.Map.Version, Problems: shardProblems(l)}
	for _, g := range l.Groups {
		owned := g.Owned()
		s := shardSummary{Group: g.Name, Slots: len(owned), Ranges: formatSlots(owned), Bytes: g.Size(owned...)}
		if g.Err != nil {
			s.Error = g.Err.Error()
		}
		list.Groups = append(list.Groups, s)
	}
	for _, key := range keys {
		id := int(slot.Of(key))
		// Holder, unlike Owned, also finds the group of a slot that is moving or unavailable.
		list.Keys = append(list.Keys, keyLocation{Key: key, Slot: id, Group: l.Holder(id)})
	}
	return list, nil
}

// shardProblems describes the slots that may be unavailable.
func shardProblems(l *mover.Layout) (problems []string) {
	for _, m := range l.Interrupted() {
		problems = append(problems, fmt.Sprintf("moving %s: %s; if no mover is running, run "+
			"understudyctl shards move %s", describeMove(m), formatSlots(m.Slots), l.Service))
	}
	for _, g := range l.Groups {
		if g.Err != nil {
			problems = append(problems, g.Err.Error())
		} else if !g.Info.GetSharded() {
			problems = append(problems, fmt.Sprintf("%s is not a shard yet; run understudyctl shards init", g.Name))
		} else if slots := l.Unowned(g.Name); len(slots) > 0 {
			problems = append(problems, fmt.Sprintf("no group serves slots %s; if %s was restored or replaced, "+
				"run understudyctl shards adopt %s %[2]s", formatSlots(slots), g.Name, l.Service))
		}
	}
	return problems
}

func (r *shardsRun) printLayout(ctx context.Context) error {
	list, err := r.list(ctx, nil)
	if err != nil {
		return err
	}
	return (&printer{output: "table"}).write(r.out, list, "")
}

// formatSlots is the inverse of parseSlots, for ascending slots.
func formatSlots(slots []int) string {
	var ranges []string
	for len(slots) > 0 {
		n := 1
		for n < len(slots) && slots[n] == slots[0]+n {
			n++
		}
		text := strconv.Itoa(slots[0])
		if n > 1 {
			text += "-" + strconv.Itoa(slots[n-1])
		}
		ranges = append(ranges, text)
		slots = slots[n:]
	}
	return strings.Join(ranges, ",")
}

func (l *shardList) table(w *strings.Builder) {
	const maxRanges = 60 // characters; JSON output has all
	rows := [][]string{{"GROUP", "SLOTS", "SIZE", "RANGES"}}
	for _, g := range l.Groups {
		if len(g.Ranges) > maxRanges {
			g.Ranges = g.Ranges[:strings.LastIndex(g.Ranges[:maxRanges], ",")] + ",..."
		}
		if g.Error != "" {
			rows = append(rows, []string{g.Group, "-", "-", "-"})
		} else {
			rows = append(rows, []string{g.Group, strconv.Itoa(g.Slots), formatBytes(g.Bytes), g.Ranges})
		}
	}
	align(w, rows)
	for _, k := range l.Keys {
		fmt.Fprintf(w, "%s is in slot %d of %s\n", describeKey(k.Key), k.Slot, oneLine(k.Group))
	}
	for _, problem := range l.Problems {
		fmt.Fprintln(w, oneLine(problem))
	}
}

func newShardsSave(flags *globalFlags) *cobra.Command {
	var abortStreams bool
	cmd := &cobra.Command{
		Use:   "save SERVICE DIR",
		Short: "Save a snapshot of every group",
		Long: `save runs snapshot save for every group, and writes GROUP.snap into DIR, which must not exist. It fails
if a slot moves meanwhile, so every slot is in exactly one file. DIR appears only when it is complete.

The snapshots form one consistent cut: a one-way call between the groups is either unsent or executed.
Such calls wait until every group has captured its state, and save fails if a primary changes before.

To restore a group, use snapshot restore and then shards adopt.`,
		Example: `  understudyctl shards save bank bank-2026-03-01`,
		Args:    usage(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			return flags.withMover(cmd, args[0], 0, func(ctx context.Context, r *shardsRun) error {
				return r.save(ctx, filepath.Clean(args[1]), abortStreams)
			})
		},
	}
	cmd.Flags().BoolVar(&abortStreams, "abort-streams", false, "as for snapshot save")
	return cmd
}

// save writes the snapshots of all groups, and renames their directory to dir if they are
// consistent.
func (r *shardsRun) save(ctx context.Context, dir string, abortStreams bool) error {
	if _, err := os.Lstat(dir); err == nil {
		return fmt.Errorf("%s already exists", dir)
	}
	before, err := r.Survey(ctx, false)
	if err == nil {
		err = before.CheckSharded()
	}
	if err != nil {
		return err
	}
	if problems := shardProblems(before); len(problems) > 0 {
		return fmt.Errorf("all %d slots must be available: %s", election.Slots, oneLine(problems[0]))
	}
	partial, err := os.MkdirTemp(filepath.Dir(dir), filepath.Base(dir)+".*.part")
	if err != nil {
		return err
	}
	defer os.RemoveAll(partial)
	ctx, cancel := context.WithTimeout(ctx, transferTimeout)
	defer cancel()
	path := func(name string) string { return filepath.Join(partial, name+".snap") }
	err = r.Save(ctx, before, func(ctx context.Context, name string, captured func()) error {
		req := &pb.SaveSnapshotRequest{Group: name, AbortStreams: abortStreams}
		_, err := r.service.group(name).saveSnapshot(ctx, "", req, toFile(path(name)), onWrite(captured))
		return err
	})
	if err != nil {
		return err
	}
	for _, g := range before.Groups {
		if info, err := os.Stat(path(g.Name)); err == nil {
			fmt.Fprintf(r.out, "saved %s (%s)\n", g.Name, formatBytes(uint64(info.Size())))
		}
	}
	return durable.Rename(partial, dir)
}

// onWrite is an io.Writer that calls itself for each write, and discards the data.
type onWrite func()

func (f onWrite) Write(p []byte) (int, error) {
	f()
	return len(p), nil
}
