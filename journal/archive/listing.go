package archive

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/journal"
)

// list lists dir, and returns the parsed children in the order of their names, without repetitions.
// It omits the children that parse rejects, because this package has not written them.
func list[T any](ctx context.Context, s Store, dir string, parse func(child string) (T, bool)) ([]T, error) {
	children, err := s.List(ctx, dir)
	if err != nil {
		return nil, fmt.Errorf("archive: list %q: %w", dir, err)
	}

	var all []T
	slices.Sort(children)
	for _, child := range slices.Compact(children) {
		if parsed, ok := parse(child); ok {
			all = append(all, parsed)
		}
	}
	return all, nil
}

// timelinesOf returns the timelines of the owner's group, oldest first. It omits the empty ones
// that a race between two primaries has left (see withoutLeftovers).
//
// It also omits the timelines with another group ID. They share the directory, because a restore
// creates a group with the same name and a new ID.
func timelinesOf(ctx context.Context, s Store, owner journal.Owner) ([]timelineID, error) {
	ids, err := list(ctx, s, owner.Service+"/", parseTimeline)
	if err != nil {
		return nil, err
	}

	ids = slices.DeleteFunc(ids, func(id timelineID) bool { return id.group != owner.Group })
	slices.SortFunc(ids, timelineID.compare)
	return withoutLeftovers(ctx, s, owner.Service, ids)
}

// withoutLeftovers returns ids without the empty timelines that a race between two primaries has
// left. ids must be sorted by timelineID.compare, and group is the group's name.
//
// A primary creates a timeline by uploading an empty segment. Suppose that it is deposed during
// that upload. Its successor lists the store, does not see the timeline yet, and creates another
// with the same number. The timeline that never gets data is a leftover. Without this filter, it
// could seem to supersede the real timeline, or to mark a gap.
func withoutLeftovers(ctx context.Context, s Store, group string, ids []timelineID) ([]timelineID, error) {
	keyOf := func(id timelineID) [2]uint64 { return [2]uint64{id.group, id.number} }
	byNumber := map[[2]uint64][]timelineID{}
	for _, id := range ids {
		byNumber[keyOf(id)] = append(byNumber[keyOf(id)], id)
	}

	var kept []timelineID
	for _, id := range ids {
		sameNumber := byNumber[keyOf(id)]

		// Examine the timelines of each number together and only once, at the first of them.
		if id != sameNumber[0] {
			continue
		}

		used, err := usedTimelines(ctx, s, group, sameNumber)
		if err != nil {
			return nil, err
		}
		kept = append(kept, used...)
	}
	return kept, nil
}

// usedTimelines returns the timelines that are not leftovers, among some that share a group ID and
// a number. Those are the ones that have data: a base or an entry. If none has data yet, it returns
// the last one that has its initial, empty segment. group is the group's name.
//
// A timeline whose number is unique cannot be a leftover, so it is returned without reading the
// store.
func usedTimelines(ctx context.Context, s Store, group string, sameNumber []timelineID) ([]timelineID, error) {
	if len(sameNumber) == 1 {
		return sameNumber, nil
	}

	var withData, lastStarted []timelineID
	for _, id := range sameNumber {
		bases, e, hasObjects, err := newTimelineDir(s, group, id.String()).contents(ctx)
		switch {
		case err != nil:
			return nil, err
		case !hasObjects: // an empty directory is not a timeline
		case hasOnlyStart(bases, e):
			lastStarted = []timelineID{id}
		default:
			withData = append(withData, id)
		}
	}

	if len(withData) == 0 {
		return lastStarted, nil
	}
	return withData, nil
}

// hasOnlyStart reports whether a timeline has only the empty segment with which a primary creates
// it, and so neither a base nor an entry. bases and e are the results of timelineDir.contents.
func hasOnlyStart(bases []base, e extent) bool { return len(bases) == 0 && e.start == e.head.last }

// timelineDir lists the objects of one timeline.
type timelineDir struct {
	store Store
	path  string // ends with a slash
}

// newTimelineDir returns the directory of a timeline, given the names of the group and the
// timeline. It does not access the store.
func newTimelineDir(s Store, group, timeline string) timelineDir {
	return timelineDir{store: s, path: group + "/" + timeline + "/"}
}

// bases returns the bases in the order of their upload.
func (d timelineDir) bases(ctx context.Context) ([]base, error) {
	dir := d.path + baseDir
	all, err := list(ctx, d.store, dir, func(child string) (base, bool) { return parseBase(dir + child) })
	sortBases(all)
	return all, err
}

// sortBases sorts bases in the order of their upload.
func sortBases(all []base) {
	slices.SortStableFunc(all, func(a, b base) int { return cmp.Compare(a.number, b.number) })
}

// meta returns the full names of the timeline's meta objects: the descriptors of releases, oldest
// first, and then the skipped executions.
func (d timelineDir) meta(ctx context.Context) ([]string, error) {
	dir := d.path + metaDir
	return list(ctx, d.store, dir, func(child string) (string, bool) {
		return dir + child, isRelease(child) || strings.HasPrefix(child, skipPrefix)
	})
}

// hours returns the subdirectories of the log, oldest first. Each holds the segments that end in
// one hour.
func (d timelineDir) hours(ctx context.Context) ([]string, error) {
	return list(ctx, d.store, d.path+logDir, func(child string) (string, bool) {
		_, err := time.Parse(hourLayout, child)
		return child, err == nil
	})
}

// segmentsOf returns the segments of one hour, sorted by their last entries. Of two segments that
// end at the same entry, the longer one comes last, so that chain prefers it.
func (d timelineDir) segmentsOf(ctx context.Context, hour string) ([]segment, error) {
	dir := d.path + logDir + hour
	all, err := list(ctx, d.store, dir, func(child string) (segment, bool) { return parseSegment(dir + child) })
	slices.SortStableFunc(all, func(a, b segment) int {
		return cmp.Or(a.last.compare(b.last), b.after.compare(a.after))
	})
	return all, err
}

// segmentsSince returns the segments that end at or after a time in Unix microseconds, sorted as by
// segmentsOf.
func (d timelineDir) segmentsSince(ctx context.Context, micros int64) ([]segment, error) {
	hours, err := d.hours(ctx)
	if err != nil {
		return nil, err
	}

	var all []segment

	// A segment is stored under the hour in which it ends, so the earlier hours need no listing.
	first, _ := slices.BinarySearch(hours, hourOf(micros))
	for _, hour := range hours[first:] {
		segments, err := d.segmentsOf(ctx, hour)
		if err != nil {
			return nil, err
		}
		all = append(all, segments...)
	}
	return slices.DeleteFunc(all, func(s segment) bool { return s.last.time < micros }), nil
}

// extent holds the two ends of a timeline's log.
type extent struct {
	start position // the entry that precedes the first segment
	head  segment  // the last segment
}

// extent returns where the timeline's log starts and ends. It lists only the first and the last
// hour that have segments, however long the log is. ok is false if the timeline has no segment.
func (d timelineDir) extent(ctx context.Context) (e extent, ok bool, err error) {
	hours, err := d.hours(ctx)
	if err != nil {
		return extent{}, false, err
	}

	newest, err := d.firstNonEmpty(ctx, slices.Backward(hours))
	if err != nil || len(newest) == 0 {
		return extent{}, false, err
	}
	head := newest[len(newest)-1]

	// Search only the hours before the head's. If they are all empty, newest is the whole log.
	headHour, _ := slices.BinarySearch(hours, hourOf(head.last.time))
	oldest, err := d.firstNonEmpty(ctx, slices.All(hours[:headHour]))
	if err != nil {
		return extent{}, false, err
	}

	// oldest[0] may be a duplicate or lie on a discarded branch, so take the first segment of the
	// chain instead. The hours between oldest and newest were not listed. That does no harm,
	// because chain skips them like a hole.
	first := chain(append(oldest, newest...))[0]
	return extent{start: first.after, head: head}, true, nil
}

// contents returns the timeline's bases and the extent of its log. ok is false if the timeline has
// neither a base nor a segment, as when a failed upload has left an empty directory.
//
// If the newest base lies beyond the end of the log, the returned extent starts and ends at that
// base.
func (d timelineDir) contents(ctx context.Context) (bases []base, e extent, ok bool, err error) {
	bases, err = d.bases(ctx)
	if err != nil {
		return nil, extent{}, false, err
	}

	e, hasLog, err := d.extent(ctx)
	if err != nil || len(bases) == 0 {
		return nil, e, hasLog, err
	}

	// A base is uploaded only after the log has reached it. So if the log ends before the base,
	// someone has deleted the last segments. A restore from the base does not need those, so the
	// uploader can continue the timeline there.
	newest := slices.MaxFunc(bases, func(a, b base) int { return a.at.compare(b.at) }).at
	if !hasLog || newest.compare(e.head.last) > 0 {
		e = extent{start: newest, head: segment{after: newest, last: newest}}
	}
	return bases, e, true, nil
}

// firstNonEmpty returns the segments of the first of hours that has any, or nil. A store may list
// an empty directory.
func (d timelineDir) firstNonEmpty(ctx context.Context, hours iter.Seq2[int, string]) ([]segment, error) {
	for _, hour := range hours {
		if segments, err := d.segmentsOf(ctx, hour); err != nil || len(segments) > 0 {
			return segments, err
		}
	}
	return nil, nil
}
