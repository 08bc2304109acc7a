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
	Group, ID  string // ID is hexadecimal
	Timeline   string
	Ranges     []restorableRange
	Problems   []objectProblem
	Gap        string `json:",omitempty"` // set if the group has continued in another timeline
	Objects    int
	Bytes      int64
	Unverified int // entries without a checksum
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
			report, err := r.Verify(ctx, t)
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
		Group:      t.Group,
		ID:         fmt.Sprintf("%x", t.GroupID),
		Timeline:   t.Name,
		Ranges:     []restorableRange{},
		Problems:   []objectProblem{},
		Objects:    r.Objects,
		Bytes:      r.Bytes,
		Unverified: r.Unverified,
	}
	if t.Superseded {
		report.Gap = describeGap(t)
	}

	for _, span := range r.Ranges {
		var releases []string
		for _, release := range span.Releases {
			releases = append(releases, release.String())
		}
		report.Ranges = append(report.Ranges, restorableRange{span.First, span.Last, releases})
	}
	for _, p := range r.Problems {
		report.Problems = append(report.Problems, objectProblem{p.Object, p.Err.Error()})
	}
	return report
}

func (all archiveReport) table(b *strings.Builder) {
	for i, t := range all {
		if i > 0 {
			b.WriteString("\n")
		}
		align(b, t.rows())
	}
}

func (t timelineReport) rows() [][]string {
	rows := [][]string{
		{"group", fmt.Sprintf("%s (%s)", t.Group, t.ID)},
		{"timeline", t.Timeline},
		{"objects", fmt.Sprintf("%d (%s)", t.Objects, formatBytes(uint64(t.Bytes)))},
	}
	if len(t.Ranges) == 0 {
		rows = append(rows, []string{"restorable", "nothing"})
	}
	for _, r := range t.Ranges {
		rows = append(rows,
			[]string{"restorable", describePosition(r.First) + " to " + describePosition(r.Last)},
			[]string{"releases", strings.Join(r.Releases, "; ")})
	}

	if t.Unverified > 0 {
		rows = append(rows, []string{"unverified", fmt.Sprintf("%d entries have no output checksum", t.Unverified)})
	}
	if t.Gap != "" {
		rows = append(rows, []string{"gap", t.Gap})
	}
	for _, p := range t.Problems {
		rows = append(rows, []string{"problem", p.Object + ": " + p.Error})
	}
	return rows
}
