package main

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

func TestStatusNotesTheArchive(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		primary, backup *journal.ArchiveStatus
		want            []string
	}{
		{nil, nil, nil},
		{&journal.ArchiveStatus{Timeline: "t", Uploaded: 7, Bases: 1}, &journal.ArchiveStatus{},
			[]string{"archive: timeline t has entry 7; no entry is waiting"}},
		{&journal.ArchiveStatus{Lag: time.Minute, Error: "denied"}, &journal.ArchiveStatus{Gaps: 2, LastGap: "after 5"},
			[]string{
				"archive: the primary knows of no base yet; the oldest entry that is not uploaded is 1m0s old",
				"archive: error at a: denied; repair the cause",
				"archive: gaps found by b: 2; the last: after 5",
			}},
		{&journal.ArchiveStatus{FailedAudits: 1, LastFailedAudit: "no base"}, &journal.ArchiveStatus{},
			[]string{
				"archive: the primary knows of no base yet; no entry is waiting",
				"archive: failed audits at a: 1; the last: no base",
			}},
		{nil, &journal.ArchiveStatus{}, []string{"archive: a uploads nothing as the primary; set -archive there too"}},
	} {
		s := groupStatus{Primary: "a", Replicas: []replicaStatus{
			{Name: "a", Status: &replica.Status{Archive: c.primary}},
			{Name: "b", Status: &replica.Status{Archive: c.backup}},
			{Name: "c"},
		}}
		startsWith := func(n notice, want string) bool { return strings.HasPrefix(n.Text, want) }
		if got := s.notices(); !slices.EqualFunc(got, c.want, startsWith) {
			t.Errorf("notices = %q, want %q", got, c.want)
		}
	}
}
