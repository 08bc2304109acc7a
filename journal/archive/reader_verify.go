package archive

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Report is the result of [Reader.Verify].
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Report struct {
	Ranges []Range // in log order
	// ReplayRanges precede Ranges. Slots may have moved after their points, so [Reader.Export]
	// accepts those only with IgnoreMoves.
	ReplayRanges []Range
	Problems     []Problem
	// Warnings describe what limits the ranges, although no object has been damaged or lost.
	Warnings   []string
	Sharded    bool // the group is a shard
	Objects    int
	Unverified int // requests whose output a replay cannot compare with the primary's
	Bytes      int64
}

// Range is a part of a timeline in which the state after each entry can be restored, from First to
// Last inclusive.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Range struct {
	First, Last Position
	Releases    []Release // those that its points need, oldest first
}

// Problem describes an unusable object.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Problem struct {
	Object string // its name in the store, or its directory if the name is unknown
	Err    error  // wraps ErrDamaged or ErrMissing
}

// Verify downloads all of t, and checks the checksums, the MACs and the continuity of the log. It
// does not execute the log. It cannot detect that the newest objects were deleted, because nothing
// refers to them. An object that expires meanwhile is no fault.
//
// Faults of the archive are in the report. Verify fails only if it cannot tell: if the store
// fails, a key is missing ([ErrEncrypted]), or an object has a newer format.
func (r *Reader) Verify(ctx context.Context, t Timeline) (Report, error) {
	if t.isUnlisted { // missing segments at the end would go unnoticed
		return Report{}, errUnlisted
	}

	v := &verification{download: r.newDownload(t), references: map[string]bool{}}

	// List the segments first. A segment refers to bases and meta objects that were uploaded before
	// it, so the later listings have all of those, even while the group uploads.
	segments, err := v.segmentsSince(ctx, 0)
	if err != nil {
		return Report{}, err
	}
	bases, err := v.bases(ctx)
	if err != nil {
		return Report{}, err
	}
	meta, err := v.meta(ctx)
	if err != nil {
		return Report{}, err
	}
	v.expect(len(segments) + len(bases) + len(meta))

	// Each check adds its problems to v.report. The order matters: checkSegments starts the ranges
	// at the bases that checkBases has found intact, and collects the references and the moves for
	// the last two calls.
	if err := v.checkBases(ctx, bases); err != nil {
		return Report{}, err
	}
	if err := v.checkMeta(ctx, meta); err != nil {
		return Report{}, err
	}
	if err := v.checkSegments(ctx, t, bases, segments); err != nil {
		return Report{}, err
	}
	v.checkReferences(t, bases, meta)
	if err := v.omitExpired(ctx); err != nil {
		return Report{}, err
	}
	v.separateReplayRanges()

	v.report.Objects = v.progress.Objects
	v.report.Bytes = v.progress.Bytes
	return v.report, nil
}

// verification is one call of Verify. It walks along the chain, entry by entry, and builds the
// report's ranges: the parts of the log in which every point can be restored. A range starts at an
// intact base, and is open until a hole, a damaged segment or a promotion ends it.
type verification struct {
	*download
	report Report

	intact      []intactBase // the undamaged bases that the walk has not reached, in log order
	secret      []byte       // the group's, from an intact base; nil if there is none
	at          position     // the last entry that was checked
	isRangeOpen bool         // the report's last range ends at that entry, and can be extended
	moves       moves        // where the shard may have gained or lost slots

	references map[string]bool // the names of the bases and meta objects that segments refer to
	retention  int64           // the shortest retention in any segment, in microseconds; or 0
}

// intactBase is a base that has passed checkBase, with the release that uploaded it.
type intactBase struct {
	at      position
	release Release
}

// recordProblem adds err to the report's problems and returns nil, if err means that an object is
// damaged or missing. It returns any other error, which must end the verification.
func (v *verification) recordProblem(err error) error {
	if e, ok := errors.AsType[*objectError](err); ok && isProblem(err) {
		v.report.Problems = append(v.report.Problems, Problem(*e))
		return nil
	}
	return err
}

// checkBases downloads the bases. It reports the damaged ones, and stores the others in v.intact,
// in log order. From those it also learns the group's secret, and whether the group is a shard.
func (v *verification) checkBases(ctx context.Context, bases []base) error {
	for _, b := range bases {
		baseInfo, err := v.checkBase(ctx, b)
		if err == nil {
			h := baseInfo.GetSnapshot()
			v.secret = h.GetSecret()
			v.report.Sharded = v.report.Sharded || baseInfo.GetSharded()
			v.intact = append(v.intact, intactBase{b.at, Release{Version: ownVersion(h.GetVersions()), Build: b.build}})
		}

		// A damaged or missing base goes into the report. Only another error ends the verification.
		if err := v.recordProblem(err); err != nil {
			return err
		}
	}
	slices.SortStableFunc(v.intact, func(a, b intactBase) int { return cmp.Compare(a.at.entry, b.at.entry) })
	return nil
}

// checkMeta downloads the named meta objects, and reports the damaged ones.
//
// It accepts an object that it cannot decrypt. Meta objects never expire, so one may be encrypted
// to an old key. That does no harm, because no restore decrypts a meta object. Its checksum is
// still verified: read returns ErrEncrypted only if the checksum matches.
func (v *verification) checkMeta(ctx context.Context, names []string) error {
	for _, name := range names {
		err := v.recordProblem(v.read(ctx, name, func(*pb.ArchiveObject, io.Reader) error { return nil }))
		if err != nil && !errors.Is(err, ErrEncrypted) {
			return err
		}
	}
	return nil
}

// checkSegments downloads all segments, including those outside the chain, and reports the damaged
// and missing ones. It walks along the chain to build the report's ranges.
//
// It also fills in v.moves, v.references and v.retention for the later steps of Verify.
func (v *verification) checkSegments(ctx context.Context, t Timeline, bases []base, all []segment) error {
	linked := chain(all)
	v.moves = findMoves(t, linked, v.report.Sharded)
	v.report.Sharded = v.moves.sharded
	v.at.entry = neededAfter(bases) // the log before the oldest base may have expired

	for s := range v.loadAll(ctx, all) {
		// One history has only one secret, so a segment with another secret than the bases belongs
		// to another history. Treat it as damaged.
		hasOtherSecret := v.secret != nil && !bytes.Equal(s.message.GetSecret(), v.secret)
		if s.err == nil && hasOtherSecret {
			s = loadedSegment{segment: s.segment, err: &objectError{Object: s.name, Err: errOtherHistory}}
		}

		// A problem goes into the report, and the loop continues with an s that has no content.
		if err := v.recordProblem(s.err); err != nil {
			return err
		}

		for _, name := range s.message.GetReferences() {
			v.references[name] = true
		}
		if period := s.message.GetRetentionUs(); period > 0 {
			v.retention = min(cmp.Or(v.retention, period), period)
		}

		// Only the segments of the chain extend the ranges. linked holds those that are still to
		// come, in the same order as all. Both slices end with the same segment, so linked is never
		// empty here.
		if s.segment == linked[0] {
			v.followSegment(s)
			linked = linked[1:]
		}
	}

	if v.at.entry < t.Last.Entry { // the last segments are missing
		_ = v.recordProblem(v.missing("", v.at.entry, t.Last.Entry)) // returns nil for ErrMissing
	}

	// The bases that remain lie beyond the last readable entry, so each is a range of one point.
	v.addLoneBases(t.Last.Entry + 1)
	return nil
}

// followSegment advances Verify's walk along the chain over the next segment, s, and reports a hole
// before s. The entries of s extend the report's last range while that range is open. A hole or a
// damaged segment closes it, and the next intact base opens another.
func (v *verification) followSegment(s loadedSegment) {
	if followsHole := s.after.entry > v.at.entry; followsHole {
		_ = v.recordProblem(v.missingBefore(s, v.at.entry)) // returns nil for ErrMissing
		v.isRangeOpen = false
	}

	// Set v.at to the start of s. If no range is open and an intact base is there, this opens one.
	v.advanceAndStartRanges(s.after)

	// Jump over a damaged segment. An empty one ends no range, because no restore reads it.
	isEmpty := s.last == s.after
	if s.err != nil && !isEmpty {
		v.isRangeOpen = false
		v.advanceAndStartRanges(s.last)
	}

	for i := range s.log {
		v.followEntry(&s.log[i])
	}
}

// followEntry advances Verify's walk along the chain over the next entry, e. Usually the report's
// last range is open: it ends just before e, and followEntry extends it to e. A promotion closes
// that range instead, and the shard's last move splits it.
//
// followEntry also counts e in the report if e is a request without the checksum of its output.
func (v *verification) followEntry(e *logEntry) {
	if e.isUnverified() {
		v.report.Unverified++
	}
	if e.isPromotion() { // replaying the log does not produce the promoted state
		v.isRangeOpen = false
	}

	// A shard that is restored to a point before its last move would own the wrong slots, so those
	// points must become a replay range. Leave them in the current range, and append a new one that
	// starts at the move. That range needs no base, because the log still leads to it.
	if v.isRangeOpen && uint64(e.OrderNum) == v.moves.lastMove {
		v.startRange(e.position(), e.release)
	}

	if v.isRangeOpen {
		r := &v.report.Ranges[len(v.report.Ranges)-1]
		r.Last = e.position().public()
		if !slices.Contains(r.Releases, e.release) {
			r.Releases = append(r.Releases, e.release)
		}
	}

	// Set v.at to e. If no range is open and an intact base is at e, this opens a range there.
	v.advanceAndStartRanges(e.position())
}

// advanceAndStartRanges advances Verify's walk along the chain to the entry p, and starts ranges at
// the bases up to p. It removes those bases from v.intact, the undamaged bases that lie ahead.
//
// A base exactly at p opens a range, which the next entries extend, unless one is open already. A
// base before p lies in a part of the log that is missing or damaged, so it becomes a range of one
// point.
func (v *verification) advanceAndStartRanges(p position) {
	v.at = p
	v.addLoneBases(p.entry)
	for len(v.intact) > 0 && v.intact[0].at.entry == p.entry {
		// Compare the time too. A base with the same order number but another time is from the
		// other side of a rollback, so the next entries do not apply to it.
		if !v.isRangeOpen && v.intact[0].at == p {
			v.startRange(v.intact[0].at, v.intact[0].release)
			v.isRangeOpen = true
		}
		v.intact = v.intact[1:]
	}
}

// addLoneBases removes the bases before the given order number from v.intact, and adds a range of
// one point for each. The walk has jumped over them, because they lie in a hole or a damaged
// segment, so each restores only its own point.
func (v *verification) addLoneBases(before uint64) {
	for len(v.intact) > 0 && v.intact[0].at.entry < before {
		v.startRange(v.intact[0].at, v.intact[0].release)
		v.intact = v.intact[1:]
	}
}

// startRange appends a range to the report that so far consists of one point. It leaves
// v.isRangeOpen as it is, so the caller decides whether the next entries extend the range.
func (v *verification) startRange(at position, release Release) {
	r := Range{First: at.public(), Last: at.public(), Releases: []Release{release}}
	v.report.Ranges = append(v.report.Ranges, r)
}

// separateReplayRanges transfers to Report.ReplayRanges the ranges that Export refuses by default,
// because the shard may have gained or lost slots after them.
//
// Checking the first point of a range suffices. followEntry has split the ranges at the last move,
// and no range spans a hole.
func (v *verification) separateReplayRanges() {
	all := v.report.Ranges
	v.report.Ranges = nil
	for _, r := range all {
		if v.moves.check(r.First.Entry) == nil { // no move can have followed that point
			v.report.Ranges = append(v.report.Ranges, r)
		} else {
			v.report.ReplayRanges = append(v.report.ReplayRanges, r)
		}
	}
}

// checkReferences reports the bases and meta objects that have been lost. It also reports a
// timeline that never had a base. bases and meta list what the store has now.
//
// Each segment names the latest base, the release and the skips at the time of its upload, and
// v.references has all those names. An object is lost if a segment names it, but the store lacks
// it. The exception is a base that the retention has deleted.
func (v *verification) checkReferences(t Timeline, bases []base, meta []string) {
	absent := maps.Clone(v.references)
	for _, name := range meta {
		delete(absent, name)
	}
	for _, b := range bases {
		delete(absent, b.name)
	}

	oldestRetained := v.oldestRetainedBase(bases, v.at.time)
	hadBase := len(bases) > 0
	for _, name := range slices.Sorted(maps.Keys(absent)) {
		b, isBase := parseBase(name)
		hadBase = hadBase || isBase

		hasExpired := isBase && b.number <= oldestRetained
		if !hasExpired {
			v.report.Problems = append(v.report.Problems, Problem{Object: name, Err: ErrMissing})
		}
	}

	if !hadBase {
		v.reportNoBase(t)
	}
}

// omitExpired removes from the report the objects that the retention has deleted during the
// verification, and the ranges that have ended with them. It lists the timeline again for that.
func (v *verification) omitExpired(ctx context.Context) error {
	if len(v.report.Problems) == 0 || v.retention == 0 {
		return nil
	}

	// The retention follows the newest segment, so list that last.
	bases, err := v.bases(ctx)
	if err != nil || len(bases) == 0 {
		return err
	}
	newest, err := v.segmentsSince(ctx, v.at.time)
	if err != nil {
		return err
	}
	end := v.at.time
	for _, s := range newest {
		end = max(end, s.last.time)
	}

	oldestRetained := v.oldestRetainedBase(bases, end)
	logStart := neededAfter(bases)
	v.report.Problems = slices.DeleteFunc(v.report.Problems, func(p Problem) bool {
		b, isBase := parseBase(p.Object)
		s, isSegment := parseSegment(p.Object)
		hasExpired := (isBase && b.number < oldestRetained) || (isSegment && s.last.entry <= logStart)
		return hasExpired && errors.Is(p.Err, ErrMissing)
	})
	v.report.Ranges = slices.DeleteFunc(v.report.Ranges, func(r Range) bool { return r.Last.Entry < logStart })
	return nil
}

// oldestRetainedBase returns the number of the oldest base that the retention must keep, or 0 if no
// base can have expired. The absence of an earlier base is no fault.
//
// The retention period ends at end, the time of the timeline's last entry. The retention keeps the
// last base that was uploaded before that period, and all later ones.
func (v *verification) oldestRetainedBase(bases []base, end int64) (number uint64) {
	if v.retention == 0 { // nothing expires
		return 0
	}

	periodStart := end - v.retention
	for _, b := range bases {
		if b.uploaded <= periodStart {
			number = b.number
		}
	}
	return number
}

// reportNoBase reports that the first base of t was never uploaded: as a problem or, if t is
// superseded, as a warning.
func (v *verification) reportNoBase(t Timeline) {
	if t.Superseded { // no base will follow, so a problem would fail every later verification
		v.report.Warnings = append(v.report.Warnings, "the timeline was superseded before it got a base")
		return
	}
	v.report.Problems = append(v.report.Problems, Problem{Object: v.path + baseDir,
		Err: fmt.Errorf("%w: the timeline has no base; its upload may not have finished", ErrMissing)})
}
