package simulation

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
)

// watchAudits fails the run if a primary's status is clean for longer than two audits, while its
// own key cannot restore the last entry that it has uploaded. A status that the bucket keeps from
// being updated does not count, because the timeouts of requests are longer than these audits.
func (r *run) watchAudits(g *run) {
	const samplesPerAudit = 4
	interval := r.plan.Archive.AuditInterval
	pause := interval / samplesPerAudit

	var watched *archiveProcess
	var failedAudits uint64
	var silent time.Duration
	for {
		select {
		case <-r.ctx.Done():
			return
		case <-time.After(pause):
		}

		p := r.archive.primaryOf(g)
		if p == nil {
			silent = 0
			continue
		}
		status := p.ArchiveStatus()
		if strings.Contains(status.Error, "another writer") {
			r.archive.failf("%s is the only writer, but reports: %s", p.host, status.Error)
			return
		}

		isClean := status.Error == "" && status.FailedAudits == failedAudits && status.Timeline != ""
		wasWatched := p == watched
		watched = p
		failedAudits = status.FailedAudits
		if !isClean || !wasWatched {
			silent = 0
			continue
		}

		err := r.exportUploaded(p, status)
		switch {
		case err == nil:
			silent = 0
		case !r.archive.hasFaultWithin(pause, p):
			silent += pause
		}
		if silent > 2*interval {
			r.archive.failf("the status of %s has been clean for %v, but: %v; %+v", p.host, silent, err, status)
			return
		}
	}
}

// exportUploaded returns an error unless the latest point of the bucket is the one that a primary
// reports, or a later one, and its key suffices for the export.
func (r *run) exportUploaded(p *archiveProcess, status journal.ArchiveStatus) error {
	reader := &archive.Reader{Store: r.archive.bucket, Identities: p.keys}
	latest, err := r.latestTimeline(p.group.cluster.Group(), groupIDOf(status.Timeline))
	if err != nil {
		return err
	}
	if latest.Name != status.Timeline {
		return fmt.Errorf("the latest timeline is %s", latest.Name)
	}

	options := archive.ExportOptions{To: archive.Point{Before: status.Uploaded + 1}, IgnoreMoves: true}
	_, err = reader.Export(r.ctx, io.Discard, latest, options)
	return err
}

// groupIDOf returns the group ID in the name of a timeline.
func groupIDOf(timeline string) (id uint64) {
	_, rest, _ := strings.Cut(timeline, "-")
	_, _ = fmt.Sscanf(rest, "%x-", &id) // no group has the ID 0
	return id
}

var errNoTimeline = errors.New("the group has no timeline")

// latestTimeline returns the timeline of a group ID that is not superseded.
func (r *run) latestTimeline(group string, id uint64) (archive.Timeline, error) {
	all, err := (&archive.Reader{Store: r.archive.bucket}).Timelines(r.ctx, group)
	if err != nil {
		return archive.Timeline{}, err
	}

	i := slices.IndexFunc(all, func(t archive.Timeline) bool { return t.GroupID == id && !t.Superseded })
	if i < 0 {
		return archive.Timeline{}, errNoTimeline
	}
	return all[i], nil
}

// checkStart is called before p uploads the first object of a timeline. It looks for a replica that
// has had the entries after the previous timeline, and the time and the access to upload them.
// Only a rollback justifies such a gap, which CheckArchive knows.
func (r *run) checkStart(p *archiveProcess, timeline string) {
	// A primary waits for ten intervals before it accepts a gap, and a flush takes two or three.
	const waitIntervals, flushIntervals = 10, 5

	config := r.plan.Archive
	group := p.group.cluster.Group()
	previous, err := r.latestTimeline(group, groupIDOf(timeline))
	mayHaveOverflowed := config.Buffer < largeBuffer
	isRepair := strings.Contains(p.ArchiveStatus().LastFailedAudit, "late upload")
	hasLostObject := r.archive.bucket.hasLostObjectIn(group + "/")
	if err != nil || mayHaveOverflowed || isRepair || hasLostObject {
		return
	}

	for _, witness := range r.archive.processesOf(p.group) {
		s := witness.currentState()
		hasEntries := s.origin <= previous.Last.Entry
		isReady := s.role.Ready && s.role.Epoch == p.currentState().role.Epoch
		hadTime := time.Since(s.roleSince) >= flushIntervals*config.Interval
		hadAccess := !r.archive.hasFaultWithin(waitIntervals*config.Interval, witness)
		isStarter := witness == p
		couldUpload := isReady && hadTime && hadAccess
		canContinue := isStarter || couldUpload
		if hasEntries && canContinue {
			r.archive.addGap(fmt.Sprintf("%s started %s, but %s had the entries after %d of %s",
				p.host, timeline, witness.host, previous.Last.Entry, previous.Name))
			return
		}
	}
}
