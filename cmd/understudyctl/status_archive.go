package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/journal"
)

// archiveNotices describes the uploads, if any replica has an archive. They do not affect the
// group's health, so that an outage of the bucket does not stop a script that restarts replicas.
func (s *groupStatus) archiveNotices() (n notices) {
	hasArchive := func(r replicaStatus) bool { return r.Status != nil && r.Status.Archive != nil }
	if !slices.ContainsFunc(s.Replicas, hasArchive) {
		return nil
	}

	for _, r := range s.Replicas {
		if r.Status == nil {
			continue
		}
		a := r.Status.Archive
		if a == nil {
			n.add(severityWarning, "archive: %s uploads nothing as the primary; set -archive there too", r.Name)
			continue
		}

		if r.Name == s.Primary {
			n.add(severityNote, "archive: %s", describeUploads(a))
		}
		if a.Error != "" {
			n.add(severityWarning, "archive: error at %s: %s; repair the cause without a restart if you can, "+
				"because the replica retries by itself", r.Name, a.Error)
		}
		if a.Gaps > 0 {
			n.add(severityWarning, "archive: gaps found by %s: %d; the last: %s; "+
				"understudyctl snapshot status shows what can be restored", r.Name, a.Gaps, a.LastGap)
		}
		if a.FailedAudits > 0 {
			n.add(severityWarning, "archive: failed audits at %s: %d; the last: %s; "+
				"find out what else deletes or writes the archive's objects", r.Name, a.FailedAudits, a.LastFailedAudit)
		}
	}
	return n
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
