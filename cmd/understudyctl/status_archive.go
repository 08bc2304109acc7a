package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/journal"
)

// archiveNotes describes the uploads, if any replica has an archive. They do not affect the group's
// health, so that an outage of the bucket does not stop a script that restarts replicas.
func (s *groupStatus) archiveNotes() (notes []string) {
	hasArchive := func(r replicaStatus) bool { return r.Status != nil && r.Status.Archive != nil }
	if !slices.ContainsFunc(s.Replicas, hasArchive) {
		return nil
	}

	add := func(format string, args ...any) { notes = append(notes, "archive: "+fmt.Sprintf(format, args...)) }
	for _, r := range s.Replicas {
		if r.Status == nil {
			continue
		}
		a := r.Status.Archive
		if a == nil {
			add("%s uploads nothing as the primary; set -archive there too", r.Name)
			continue
		}

		if r.Name == s.Primary {
			add("%s", describeUploads(a))
		}
		if a.Error != "" {
			add("error at %s: %s", r.Name, a.Error)
		}
		if a.Gaps > 0 {
			add("gaps found by %s: %d; the last: %s", r.Name, a.Gaps, a.LastGap)
		}
		if a.FailedAudits > 0 {
			add("failed audits at %s: %d; the last: %s", r.Name, a.FailedAudits, a.LastFailedAudit)
		}
	}
	return notes
}

func describeUploads(a *journal.ArchiveStatus) string {
	progress := fmt.Sprintf("timeline %s has entry %d", a.Timeline, a.Uploaded)
	if a.Bases == 0 {
		progress = "the primary knows of no base yet"
	}
	if a.Lag == 0 {
		return progress + "; no entry is waiting"
	}
	return fmt.Sprintf("%s; the oldest entry that is not uploaded is %v old", progress, a.Lag.Round(time.Millisecond))
}
