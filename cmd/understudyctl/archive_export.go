package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// exporter holds the flags with which snapshot save reads an archive.
type exporter struct {
	archiveFlags
	before, through uint64 // order numbers
	at, since       timeFlag
	ignoreMoves     bool
}

// exportFlags names the flags of an exporter.
var exportFlags = []string{"before", "through", "at", "since", "ignore-moves", "timeline"}

func (e *exporter) register(cmd *cobra.Command) {
	e.archiveFlags.register(cmd)
	f := cmd.Flags()
	f.Uint64Var(&e.before, "before", 0, "end just before this `entry` of the archive")
	f.Uint64Var(&e.through, "through", 0, "end with this `entry` of the archive, so that a replay executes it")
	f.Var(&e.at, "at", "end with the archive's last entry at or before this time; "+
		"warns if that entry is more than 5s older")
	f.Var(&e.since, "since", "start at or before this time, so that a replay executes all later entries")
	f.BoolVar(&e.ignoreMoves, "ignore-moves", false,
		"accept a point before a move of slots, which snapshot status lists as replay only; "+
			"restoring that file can lose their rows")
}

// changedFlags returns those of the named flags that are set.
func changedFlags(cmd *cobra.Command, names ...string) (changed []string) {
	for _, name := range names {
		if cmd.Flags().Changed(name) {
			changed = append(changed, "--"+name)
		}
	}
	return changed
}

// options converts the flags.
func (e *exporter) options(cmd *cobra.Command) (archive.ExportOptions, error) {
	o := archive.ExportOptions{
		From:        archive.Point{Time: e.since.Time},
		To:          archive.Point{Before: e.before, Time: e.at.Time},
		IgnoreMoves: e.ignoreMoves,
	}
	if e.through > 0 && e.through < math.MaxUint64 {
		o.To.Before = e.through + 1
		if e.since.IsZero() {
			// A base that already contains the entry would leave nothing to replay.
			o.From.Before = e.through
		}
	}

	ends := changedFlags(cmd, "before", "through", "at")
	switch {
	case len(ends) > 1:
		return o, fmt.Errorf("%s are mutually exclusive", strings.Join(ends, " and "))
	case len(ends) == 1 && o.To == archive.Point{}:
		// The zero point is the latest entry, so the file would include the bad call.
		return o, fmt.Errorf("%s needs the number of an entry, as log prints it", ends[0])
	case !e.at.IsZero() && e.since.After(e.at.Time):
		return o, errors.New("--since is later than --at")
	}
	return o, nil
}

// export writes a verified snapshot of the group from the archive at location.
func (e *exporter) export(cmd *cobra.Command, group, location string, to destination) (info *snapshotInfo, _ error) {
	options, err := e.options(cmd)
	if err != nil {
		return nil, usageError{err}
	}

	err = e.withReader(cmd, location, func(ctx context.Context, r *archive.Reader) error {
		all, err := e.timelines(ctx, r, group)
		if err != nil {
			return err
		}
		timeline, err := archive.Select(all, e.timeline, options.To)
		if err != nil {
			return err
		}

		return to(func(f *os.File) error {
			exported, err := r.Export(ctx, f, timeline, options)
			if err != nil {
				return err
			}
			// A wrong date must not yield the group's empty initial state.
			if !e.at.IsZero() && exported.Last.Time.IsZero() {
				return fmt.Errorf("%w: --at precedes the group's first entry", archive.ErrNotArchived)
			}

			if info, err = readSnapshotInfo(f); err != nil {
				return err
			}
			if info.IsShard && !e.ignoreMoves {
				if err := checkMovesOfSuccessors(ctx, r, timeline); err != nil {
					return err
				}
			}

			info.origin = [][]string{
				{"timeline", timeline.Name},
				{"starts after", describePosition(exported.Base)},
				{"ends with", describePosition(exported.Last)},
				{"needs release", exported.Release.String()},
			}
			if warning := exported.DistanceWarning(e.at.Time); warning != "" {
				fmt.Fprintln(cmd.ErrOrStderr(), warning)
			}
			printExportWarnings(cmd.ErrOrStderr(), timeline, exported, info.IsShard)
			return nil
		})
	})
	return info, err
}

// checkMovesOfSuccessors returns archive.ErrSlotsMoved if a group that has replaced the group of t
// has moved slots. Reader.Export checks only t, which does not suffice for undoing a restore.
func checkMovesOfSuccessors(ctx context.Context, r *archive.Reader, t archive.Timeline) error {
	all, err := r.Timelines(ctx, t.Group)
	if err != nil {
		return err
	}

	for _, later := range all {
		if later.GroupID == t.GroupID || precedes(later, t) {
			continue
		}
		for entry, err := range r.Entries(ctx, later, time.Time{}, time.Time{}) {
			if err != nil {
				return fmt.Errorf("search timeline %s for moves of slots: %w", later.Name, err)
			}
			if isMove(entry) {
				return fmt.Errorf("%w: entry %d of timeline %s moves slots", archive.ErrSlotsMoved, entry.Entry,
					later.Name)
			}
		}
	}
	return nil
}

// precedes reports whether timeline a is known to have been created before b.
//
// Created omits fractions of a second. Within one second, a is the earlier one if it has no entry
// after the point at which b starts. Otherwise the moves of a group could count against the group
// that has replaced it.
func precedes(a, b archive.Timeline) bool {
	if a.Created.Equal(b.Created) {
		return !a.Last.Time.After(b.First.Time)
	}
	return a.Created.Before(b.Created)
}

// isMove reports whether a slot starts to leave or to enter the group at an entry. The adoption
// that follows every restore is no move.
func isMove(entry archive.Entry) bool {
	if entry.Kind != orderstate.Command {
		return false
	}
	return slices.ContainsFunc(changedSlots(entry.Message), func(s *pb.Slot) bool {
		return s.GetState() == pb.SlotState_SLOT_STATE_CEDED || s.GetState() == pb.SlotState_SLOT_STATE_RECEIVING
	})
}

// printExportWarnings writes what an operator must know before restoring an export.
func printExportWarnings(w io.Writer, t archive.Timeline, e archive.Exported, isShard bool) {
	// The export reaches the end of a history that a later one has replaced, so entries may be
	// missing.
	if t.Superseded && e.Last.Entry == t.Last.Entry {
		fmt.Fprintln(w, describeGap(t))
	}
	// An entry's checksum covers the output that the primary produced for it.
	if e.Unverified > 0 {
		fmt.Fprintf(w, "%s no checksum, so a restore or a replay cannot compare the output\n",
			count(e.Unverified, "entry has", "entries have"))
	}
	// Skipped has the IDs that were passed to understudyctl skip. They come from the archive, so
	// oneLine makes them safe to print.
	if len(e.Skipped) > 0 {
		fmt.Fprintln(w, "a restore or a replay skips the entries that an operator has skipped:",
			oneLine(strings.Join(e.Skipped, ", ")))
	}
	// A replica quarantines itself before it replays entries that another version of the service
	// wrote, and waits for the operator to accept that with promote.
	if len(e.OtherVersions) > 0 {
		fmt.Fprintf(w, "the file also has entries of the versions %q; complete its restore with promote\n",
			e.OtherVersions)
	}
	// Each shard has its own archive, so their exports do not form one consistent state.
	if isShard {
		fmt.Fprintln(w, "this is one shard of a service; even if you restore all shards to one time, "+
			"one-way calls between them can be lost or repeated")
	}
}
