package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/journal/archive"
)

// archiveReport is the output of snapshot status for an archive.
type archiveReport []timelineReport

// timelineReport is the result of verifying one timeline.
type timelineReport struct {
	Group, ID string // ID is hexadecimal
	Timeline  string
	Ranges    []restorableRange
	// ReplayRanges precede a possible move of slots, so snapshot save needs --ignore-moves for
	// them.
	ReplayRanges []restorableRange `json:",omitempty"`
	Problems     []objectProblem
	Warnings     []string `json:",omitempty"`
	Gap          string   `json:",omitempty"` // set if the group has continued in another timeline
	Objects      int
	Bytes        int64
	Unverified   int // entries without a checksum
}

// restorableRange is a part of a timeline in which every entry can be the last one of a restore.
type restorableRange struct {
	First, Last archive.Position
	Releases    []string
}

// objectProblem names a damaged or missing object.
type objectProblem struct{ Object, Error string }

var errArchiveDamaged = errors.New("the archive has damaged or missing objects; only the listed ranges are restorable")

// verify reads every object of the archive at location, and prints the result.
func (a *archiveFlags) verify(cmd *cobra.Command, location string, p *printer) error {
	return a.withReader(cmd, location, func(ctx context.Context, r *archive.Reader) error {
		timelines, err := a.timelinesOfAllGroups(ctx, r)
		if err != nil {
			return err
		}

		var all archiveReport
		for _, t := range timelines {
			report, err := verifyTimeline(ctx, r, t)
			if err != nil {
				return fmt.Errorf("verify timeline %s of %s: %w", t.Name, t.Group, err)
			}
			all = append(all, newTimelineReport(t, report))
		}

		if err := p.write(cmd.OutOrStdout(), all, "  "); err != nil {
			return err
		}
		if slices.ContainsFunc(all, func(t timelineReport) bool { return len(t.Problems) > 0 }) {
			return errArchiveDamaged
		}
		return nil
	})
}

// verifyTimeline is like Reader.Verify, but also applies the check that snapshot save adds to
// Reader.Export.
func verifyTimeline(ctx context.Context, r *archive.Reader, t archive.Timeline) (archive.Report, error) {
	report, err := r.Verify(ctx, t)
	if err != nil || !report.Sharded || len(report.Ranges) == 0 {
		return report, err
	}

	err = checkMovesOfSuccessors(ctx, r, t)
	if errors.Is(err, archive.ErrSlotsMoved) || isDamage(err) {
		report.ReplayRanges = append(report.ReplayRanges, report.Ranges...)
		report.Ranges = nil
		return report, nil
	}
	return report, err
}

// timelinesOfAllGroups returns the timelines that --timeline allows. It fails if there is none, so
// that a scheduled verification of the wrong location does not pass.
func (a *archiveFlags) timelinesOfAllGroups(ctx context.Context, r *archive.Reader) ([]archive.Timeline, error) {
	groups, err := r.Groups(ctx)
	if err != nil {
		return nil, err
	}

	var all []archive.Timeline
	for _, group := range groups {
		timelines, err := r.Timelines(ctx, group)
		if err != nil {
			return nil, err
		}
		all = append(all, timelines...)
	}
	if len(all) == 0 {
		return nil, errEmptyArchive
	}

	all = slices.DeleteFunc(all, a.excludes)
	if len(all) == 0 {
		return nil, fmt.Errorf("the archive has no timeline %q; omit --timeline to list them", a.timeline)
	}
	return all, nil
}

func newTimelineReport(t archive.Timeline, r archive.Report) timelineReport {
	report := timelineReport{
		Group:        t.Group,
		ID:           fmt.Sprintf("%x", t.GroupID),
		Timeline:     t.Name,
		Ranges:       describeRanges(r.Ranges),
		ReplayRanges: describeRanges(r.ReplayRanges),
		Problems:     []objectProblem{},
		Warnings:     r.Warnings,
		Objects:      r.Objects,
		Bytes:        r.Bytes,
		Unverified:   r.Unverified,
	}
	if t.Superseded {
		report.Gap = describeGap(t)
	}

	for _, p := range r.Problems {
		report.Problems = append(report.Problems, objectProblem{p.Object, p.Err.Error()})
	}
	return report
}

func describeRanges(ranges []archive.Range) []restorableRange {
	described := []restorableRange{}
	for _, r := range ranges {
		var releases []string
		for _, release := range r.Releases {
			releases = append(releases, release.String())
		}
		described = append(described, restorableRange{r.First, r.Last, releases})
	}
	return described
}

func (all archiveReport) table(b *strings.Builder) {
	for i, t := range all {
		if i > 0 {
			b.WriteString("\n")
		}
		align(b, t.rows())
	}
}

// rows returns the report as pairs of a label and a text, for a table. The archive has one timeline
// for each history of the group, and each restore starts a new one.
func (t timelineReport) rows() [][]string {
	rows := [][]string{
		{"group", fmt.Sprintf("%s (%s)", t.Group, t.ID)},
		{"timeline", t.Timeline},
		{"objects", fmt.Sprintf("%d (%s)", t.Objects, formatBytes(uint64(t.Bytes)))},
	}
	// If a slot of keys has moved to another shard after these entries, a restore would bring back
	// rows that this shard no longer owns.
	for _, r := range t.ReplayRanges {
		rows = append(rows, []string{"replay only", describePosition(r.First) + " to " + describePosition(r.Last) +
			"; slots may have moved since"})
	}
	if len(t.Ranges) == 0 {
		rows = append(rows, []string{"restorable", "nothing"})
	}
	for _, r := range t.Ranges {
		// Releases lists the builds of the service that the range's entries need, oldest first.
		rows = append(rows,
			[]string{"restorable", describePosition(r.First) + " to " + describePosition(r.Last)},
			[]string{"releases", strings.Join(r.Releases, "; ")})
	}

	// Without the checksum of the primary's output, a restore cannot check that it computes the
	// same.
	if t.Unverified > 0 {
		rows = append(rows, []string{"unverified",
			count(t.Unverified, "entry has", "entries have") + " no output checksum"})
	}
	if t.Gap != "" {
		rows = append(rows, []string{"gap", t.Gap})
	}
	for _, warning := range t.Warnings {
		rows = append(rows, []string{"warning", warning})
	}
	for _, p := range t.Problems {
		rows = append(rows, []string{"problem", p.Object + ": " + p.Error})
	}
	return rows
}
