package simulation

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/replica"
)

const (
	pointMatched      = "an archived point had the state of the group"
	pointMissing      = "a sampled point was not in the archive"
	pointRestored     = "a fresh replica restored an archived point"
	pointOfNewRelease = "an archived point needed the new release"
	archiveExpired    = "the retention deleted a part of a timeline"
	archiveSuperseded = "a timeline was superseded"
	replayedStream    = "an archived log had a stream"
	replayedTimer     = "an archived log fired a timer"
	replayedOutbox    = "an archived log changed an outbox"
	replayedMigration = "an archived log had a migration"

	gapLogged   = "the archive has a gap; started a new timeline"
	auditLogged = "the archive has failed its audit"
)

var archiveEvents = []string{
	bucketRefused, bucketDelayed, bucketFailedAfter, pointMatched, pointRestored, pointOfNewRelease, archiveExpired,
	archiveSuperseded, gapLogged, replayedStream, replayedTimer, replayedOutbox, replayedMigration, bucketLostObject,
	auditLogged,
}

// CheckArchive returns the violations in the bucket that a run has left. It must be called in a new
// synctest bubble, where the pauses of its handlers cost no heartbeats of the run's replicas.
func CheckArchive(t testing.TB, rec *Record) []string {
	time.Sleep(time.Until(rec.Began.Add(rec.Virtual)))
	rec.Plan.Upgrade.useLibrary(t)
	c := &archiveChecker{t: t, rec: rec, violations: rec.Archive.violations,
		reader: &archive.Reader{Store: rec.Archive.bucket, Identities: rec.Archive.keys}}
	for _, name := range rec.Archive.bucket.replaced {
		c.failf("%s was written twice", name)
	}

	for _, gap := range rec.Archive.gaps {
		if !c.mayHaveRolledBack() {
			c.failf("needless gap: %s", gap)
		}
	}

	for _, p := range rec.Archive.points {
		if p.isFinal { // there is one for each group
			c.checkGroup(p.group)
		}
	}
	for _, p := range rec.Archive.points {
		c.checkPoint(p)
	}
	for _, p := range rec.Archive.points {
		if p.isFinal && rec.Plan.Keys != nil { // other plans have no tables
			c.checkMirror(p)
		}
	}
	c.restoreOne()
	return c.violations
}

type archiveChecker struct {
	t      testing.TB
	rec    *Record
	reader *archive.Reader

	timelines  []verifiedTimeline
	matched    []exportedPoint
	violations []string
}

type verifiedTimeline struct {
	archive.Timeline
	ranges []archive.Range
}

// promises reports whether the verification has listed an entry as restorable.
func (t verifiedTimeline) promises(entry uint64) bool {
	return slices.ContainsFunc(t.ranges, func(r archive.Range) bool {
		return r.First.Entry <= entry && entry <= r.Last.Entry
	})
}

// exportedPoint is a point as the archive has it.
type exportedPoint struct {
	point point
	archive.Exported
	file []byte
}

func (c *archiveChecker) failf(format string, args ...any) {
	c.violations = append(c.violations, "archive: "+fmt.Sprintf(format, args...))
}

// mayHaveRolledBack reports whether a group may have discarded stable entries.
func (c *archiveChecker) mayHaveRolledBack() bool {
	return c.rec.Loss.Possible || c.rec.Coverage.Counts()[forcedByCommand] > 0
}

// hasLostObjectIn reports whether a BucketDeletion has removed an object of a group or a timeline.
func (c *archiveChecker) hasLostObjectIn(dir ...string) bool {
	return c.rec.Archive.bucket.hasLostObjectIn(path.Join(dir...) + "/")
}

// checkGroup verifies the timelines of a group, and adds them to c.timelines.
func (c *archiveChecker) checkGroup(group string) {
	all, err := c.reader.Timelines(c.t.Context(), group)
	if err != nil {
		c.failf("list %s: %v", group, err)
	}

	current := map[uint64]int{}
	for _, t := range all {
		report, err := c.reader.Verify(c.t.Context(), t)
		if err != nil {
			c.failf("verify %s: %v", t.Name, err)
		}

		for _, p := range report.Problems {
			// A restore can destroy a group before the upload of its timeline's first base.
			neverGotBase := len(report.Ranges) == 0 && strings.HasSuffix(p.Object, "/base/") && !t.Superseded
			wasDeleted := errors.Is(p.Err, archive.ErrMissing) && c.hasLostObjectIn(group, t.Name)
			if !neverGotBase && !wasDeleted {
				c.failf("verify %s: %v", p.Object, p.Err)
			}
		}
		c.checkRanges(t, report.Ranges)

		verified := verifiedTimeline{t, slices.Concat(report.ReplayRanges, report.Ranges)}
		c.timelines = append(c.timelines, verified)
		c.checkRetention(verified)
		if t.Superseded {
			c.checkGap(t)
		} else {
			current[t.GroupID]++
		}
	}

	for id, n := range current {
		if n > 1 {
			c.failf("%d timelines of %s (%016x) report no gap at their end", n, group, id)
		}
	}
}

// checkRanges checks that the first point of each restorable range needs no IgnoreMoves.
func (c *archiveChecker) checkRanges(t archive.Timeline, ranges []archive.Range) {
	for _, r := range ranges {
		options := archive.ExportOptions{To: archive.Point{Before: r.First.Entry + 1}}
		if _, err := c.reader.Export(c.t.Context(), io.Discard, t, options); err != nil {
			c.failf("entry %d begins a restorable range of %s, but: %v", r.First.Entry, t.Name, err)
		}
	}
}

// checkGap checks that a time in the gap after t does not silently select an older state.
func (c *archiveChecker) checkGap(t archive.Timeline) {
	c.rec.Coverage.add(archiveSuperseded, 1)
	after := archive.Point{Time: t.Last.Time.Add(time.Microsecond)}
	if _, err := archive.Select([]archive.Timeline{t}, "", after); err == nil {
		c.failf("a time in the gap after %s selects that timeline", t.Name)
	}
}

// checkRetention checks that the deletions from t have left the whole period restorable.
func (c *archiveChecker) checkRetention(t verifiedTimeline) {
	if !c.hasExpired(t) || c.hasLostObjectIn(t.Group, t.Name) {
		return
	}

	c.rec.Coverage.add(archiveExpired, 1)
	period := c.rec.Plan.Archive.Retention
	if period == 0 || len(t.ranges) == 0 || t.Last.Time.Sub(t.ranges[0].First.Time) < period {
		c.failf("a retention of %v has left only %v of %s", period, t.ranges, t.Name)
	}
}

// hasExpired reports whether the retention has deleted an object of t.
func (c *archiveChecker) hasExpired(t verifiedTimeline) bool {
	return hasNameIn(c.rec.Archive.bucket.deleted, t.Group+"/"+t.Name+"/")
}

// checkPoint exports p from each timeline of its group. An export may fail outside the ranges that
// the verification has reported, but must never have a wrong state.
func (c *archiveChecker) checkPoint(p point) {
	isArchived := false
	for _, t := range c.timelines {
		if t.Group != p.group || t.GroupID != p.groupID {
			continue
		}

		e, err := c.export(t, p)
		mayBeLost := !p.isStable || c.rec.Loss.Possible
		switch {
		case err != nil && t.promises(p.entry):
			c.failf("%v is in a restorable range of %s, but: %v", p, t.Name, err)
		case err != nil:
		case p.isLastOf(e.Exported):
			isArchived = true
			c.compare(e)
		case !mayBeLost:
			c.failf("%s has %v in place of the stable %v", t.Name, e.Last, p)
		}
	}

	if isArchived {
		return
	}

	c.rec.Coverage.add(pointMissing, 1)
	switch {
	case p.isFinal:
		c.failf("no timeline has the final %v", p)
	case p.isStable && !c.mayBeMissing(p):
		c.failf("no timeline has the stable %v, and nothing explains that", p)
	}
}

// mayBeMissing reports whether the archive has a cause for lacking a stable point.
func (c *archiveChecker) mayBeMissing(p point) bool {
	if c.mayHaveRolledBack() || c.hasLostObjectIn(p.group) {
		return true
	}

	timelines := slices.DeleteFunc(slices.Clone(c.timelines), func(t verifiedTimeline) bool {
		return t.Group != p.group || t.GroupID != p.groupID
	})
	isAfterAll := true
	for _, t := range timelines {
		isBeforeFirstBase := len(t.ranges) == 0 || p.entry < t.ranges[0].First.Entry
		switch {
		case p.entry > t.Last.Entry:
			continue
		case !isBeforeFirstBase:
			// Only a promotion interrupts the ranges of a timeline.
			counts := c.rec.Coverage.Counts()
			return counts[promoted]+counts[promotedReplay] > 0
		}
		isAfterAll = false
	}

	// The uploads of a group end when a disaster destroys it.
	isFinalID := slices.ContainsFunc(c.rec.Archive.points, func(q point) bool {
		return q.isFinal && q.groupID == p.groupID
	})
	if isAfterAll {
		return !isFinalID
	}

	// The point precedes a first base. checkRetention and checkStart have checked the first two
	// causes.
	hasGap := len(timelines) > 1 && p.entry > timelines[0].First.Entry
	return slices.ContainsFunc(timelines, c.hasExpired) || hasGap || c.wasFirstBaseDelayed(timelines[0])
}

// wasFirstBaseDelayed reports whether a fault may have kept a group from uploading the checkpoint
// with which its first timeline t should have begun.
func (c *archiveChecker) wasFirstBaseDelayed(t verifiedTimeline) bool {
	const uploadIntervals = 3
	config := c.rec.Plan.Archive
	created := t.Created.Sub(c.rec.Began) // rounded down to a second
	deadline := created + time.Second + uploadIntervals*config.Interval

	bucketFailed := slices.ContainsFunc(config.Faults, func(f BucketFault) bool { return f.At < deadline })
	groupFailed := slices.ContainsFunc(c.rec.Plan.Faults, func(f Fault) bool { return f.At < deadline })
	return bucketFailed || groupFailed || c.rec.Disaster.overlaps(created, deadline)
}

// export exports p. For a final point it starts at the oldest possible base, so that the replay
// covers all entries. After an Upgrade no single release could execute them.
func (c *archiveChecker) export(t verifiedTimeline, p point) (exportedPoint, error) {
	options := p.exportOptions()
	if p.isFinal && c.rec.Plan.Upgrade == nil {
		for _, r := range t.ranges {
			if r.First.Entry <= p.entry {
				options.From.Before = r.First.Entry + 1
			}
		}
	}

	var file bytes.Buffer
	exported, err := c.reader.Export(c.t.Context(), &file, t.Timeline, options)
	return exportedPoint{p, exported, file.Bytes()}, err
}

// compare checks that the exported file leads to the state that the primary has saved.
func (c *archiveChecker) compare(e exportedPoint) {
	want, err := c.hash(e.Release, e.point.file)
	if err != nil {
		c.failf("load the sample of %v: %v", e.point, err)
		return
	}

	got, err := c.hash(e.Release, e.file)
	switch {
	case err != nil:
		c.failf("replay %v from entry %d with %v: %v", e.point, e.Base.Entry, e.Release, err)
	case !bytes.Equal(got, want):
		c.failf("%v, replayed from entry %d, has another state than the group had", e.point, e.Base.Entry)
	default:
		c.matched = append(c.matched, e)
		c.rec.Coverage.add(pointMatched, 1)
		c.rec.Coverage.add(pointOfNewRelease, boolToInt(e.Release.Version != ""))
	}
}

// newRun returns a run without replicas, whose processes have the given release.
func (c *archiveChecker) newRun(release archive.Release) *run {
	fresh := newFreshRun(c.t, c.rec.Plan)
	fresh.resumesCorrectly = true // or the states would differ in the streams that a base has
	if release.Version != "" {
		fresh.defect = c.rec.Plan.Upgrade.Defect
	}
	return fresh
}

// hash executes a snapshot file as understudytest.ReplayFile does, and returns the hash of the
// resulting state. It fails if an output differs from the primary's.
func (c *archiveChecker) hash(release archive.Release, contents []byte) ([]byte, error) {
	file, err := c.newRun(release).openFile(contents)
	if err != nil {
		return nil, err
	}
	defer file.Close()

	for step, err := range file.Steps() {
		if err != nil {
			return nil, err
		}
		// The primary may have lacked a handler that runs here.
		if step.Difference != "" && !strings.Contains(step.Difference, unresumedReason) {
			return nil, fmt.Errorf("entry %d of %s differs: %s", step.Entry, step.Method, step.Difference)
		}
		c.countStep(step)
	}
	return file.Hash()
}

func (c *archiveChecker) countStep(step replay.Step) {
	switch {
	case strings.Contains(step.Method, streamService):
		c.rec.Coverage.add(replayedStream, 1)
	case tables.IsTimerTable(step.Method):
		c.rec.Coverage.add(replayedTimer, 1)
	case strings.HasPrefix(step.Method, "migration "):
		c.rec.Coverage.add(replayedMigration, 1)
	}
	if slices.ContainsFunc(step.Writes, func(w replay.Write) bool { return tables.IsOutboxTable(w.Table) }) {
		c.rec.Coverage.add(replayedOutbox, 1)
	}
}

// openFile loads the checkpoint of a snapshot file into a new process, which does not serve. r must
// come from newFreshRun.
func (r *run) openFile(contents []byte) (replay.File, error) {
	state := new(struct{ replica.Snapshotter })
	kind := replica.State(state)
	if r.plan.Keys != nil {
		kind = replica.Tables(r.declared...)
	} else if r.plan.LogReplay {
		kind = replica.LogReplay(func(s grpc.ServiceRegistrar) { r.register(s) }, maxReplayLogBytes)
	}

	hooks := new(replay.Hooks)
	opts := append(r.replicaOptions(r.replicaHost(0)), replica.WithName("replay"), replica.WithMemoryLimit(128<<20),
		replica.WithStore(memory.NewStore()), replica.WithLogger(slog.New(slog.DiscardHandler)))
	process, err := replica.New(replay.NewContext(context.Background(), hooks), group, kind, opts...)
	if err != nil {
		return nil, err
	}

	server := grpc.NewServer(interceptor.ServerOptions(process)...)
	state.Snapshotter = r.register(process.Registrar(server))
	return hooks.OpenFile(server, sectionOf(contents))
}

// restoreOne creates a new group from one of the exported files, as an operator would. That replica
// verifies the replay itself.
func (c *archiveChecker) restoreOne() {
	candidates := slices.DeleteFunc(c.matched, func(e exportedPoint) bool {
		needsConsent := len(e.OtherVersions) > 0
		return needsConsent || e.point.group != group
	})
	if len(candidates) == 0 || c.rec.Plan.Second != nil { // a restore would wait for the second group
		return
	}

	e := oneOf(newRNG(c.rec.Plan.Seed, 7002), candidates...)
	if err := c.newRun(e.Release).restoreWithLog(e.file); err != nil {
		c.failf("restore %v from entry %d with %v: %v", e.point, e.Base.Entry, e.Release, err)
		return
	}
	c.rec.Coverage.add(pointRestored, 1)
}
