package archive

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"filippo.io/age"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The errors of a [Reader] and of [Select] wrap these, or an error of the [Store].
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
var (
	ErrDamaged     = errors.New("the object is damaged")
	ErrMissing     = errors.New("the object is missing")
	ErrEncrypted   = errors.New("the object is encrypted; supply the age identity of one of its recipients")
	ErrNotArchived = errors.New("the point is not in the archive")
	ErrAmbiguous   = errors.New("several timelines match")
	ErrSlotsMoved  = errors.New("the shard may have gained or lost slots since that point")
)

// Reader reads an archive. It needs neither the service's code nor a running group, and changes
// nothing. It is safe for concurrent use, also while the group uploads.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Reader struct {
	Store      Store
	Identities []age.Identity // the private keys for [WithRecipients], if any
	// Progress, if not nil, is called after each read from the store. The calls of one operation do
	// not overlap, but come from several goroutines.
	Progress func(Progress)
}

// Progress counts what one operation of a [Reader] has downloaded.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Progress struct {
	Objects, TotalObjects int // the total can grow
	Bytes                 int64
}

// Position identifies an entry of a timeline, and the state after it.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Position struct {
	Entry uint64    // the order number
	Time  time.Time // the group's time in UTC; zero for the initial state of a new group
}

// Release identifies the code of a service.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Release struct {
	Version string // from replica.WithVersion; may be empty
	Build   uint64 // a checksum of the executable and the version
}

// String returns the version, if there is one, and the build.
func (r Release) String() string {
	if r.Version == "" {
		return fmt.Sprintf("build %x", r.Build)
	}
	return fmt.Sprintf("version %q (build %x)", r.Version, r.Build)
}

// Timeline describes one history of a group.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Timeline struct {
	Group   string // the group's name
	Name    string // of the timeline's directory
	GroupID uint64 // a restore creates a group with a new ID
	Created time.Time
	// The timeline has the entries after First, up to Last. [Reader.Verify] finds out which of them
	// can be restored.
	First, Last Position
	// Superseded means that the same group has continued in another timeline. Either the archive
	// has a gap after Last, or the group was rolled back.
	Superseded bool
	// Overlaps means that the timeline is superseded, but has entries that are later than the start
	// of its successor. Either the group was rolled back, or a copy of its volumes has written one
	// of the two. The archive cannot tell which of them is the real group.
	Overlaps bool

	successorStart Position // if Superseded
	isUnlisted     bool     // it comes from NamedTimeline, so First and Last are unknown
}

var errUnlisted = errors.New("archive: the timeline's last entry is unknown; get the timeline from Reader.Timelines")

// Point selects an entry of a timeline. The zero Point selects the last. Set at most one field.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Point struct {
	Before uint64    // the entry that precedes this order number
	Time   time.Time // the last entry at or before this time
}

// check returns an error if both fields of p are set.
func (p Point) check() error {
	if p.Before != 0 && !p.Time.IsZero() {
		return errors.New("archive: a point has either an entry or a time")
	}
	return nil
}

// includes reports whether the entry at q is at or before the point p, so that the state at p
// reflects it. The zero Point includes every entry.
func (p Point) includes(q Position) bool {
	if p.Before != 0 {
		return q.Entry < p.Before
	}
	return p.Time.IsZero() || !q.Time.After(p.Time)
}

// has reports whether the point p lies between the first and the last entry of t. A time after the
// last entry also counts, unless t is superseded.
func (t Timeline) has(p Point) bool {
	switch {
	case !p.includes(t.First): // p precedes the timeline
		return false
	case p.Before != 0: // p selects entry Before-1
		return p.Before-1 <= t.Last.Entry
	default:
		// p is a time, or zero. An idle group uploads nothing, so a time after the last entry
		// selects that entry. That would be wrong if the group has continued in another timeline.
		return !t.Superseded || !p.Time.After(t.Last.Time)
	}
}

// estimateStart estimates the position at which t began. At first that is t.First, but the
// retention advances t.First when it deletes old objects. So if t.First is later than the creation
// of t, the result is the time of the creation, with the order number 0.
func (t Timeline) estimateStart() Position {
	// Created comes from the timeline's name, which omits fractions of a second, so round it up.
	if created := t.Created.Add(time.Second); created.Before(t.First.Time) {
		return Position{Time: created}
	}
	return t.First
}

// describe returns the name of t and its first and last entry, for an error message.
func (t Timeline) describe() string {
	return fmt.Sprintf("%s (entries %d to %d, until %s)", t.Name, t.First.Entry, t.Last.Entry,
		t.Last.Time.Format(time.RFC3339))
}

// Select returns the one timeline among all that has the point p. If name is not empty, the
// timeline must also have that name. Without a name, the zero Point selects only among the
// timelines that are not superseded.
//
// If no timeline or several match, Select fails with [ErrNotArchived] or [ErrAmbiguous], and lists
// the candidates. It does not prefer the newest timeline, because a test restore may have created
// that.
//
// Without a name, even a single match is ambiguous in two cases. The first is that p is a time at
// which a group with another ID may have served. That group's timelines may merely lack the time.
// The second is that p is at or after the start of an overlap (see [Timeline.Overlaps]).
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func Select(all []Timeline, name string, p Point) (Timeline, error) {
	if err := p.check(); err != nil {
		return Timeline{}, err
	}
	if len(all) == 0 {
		return Timeline{}, fmt.Errorf("archive: %w: the group has no timeline; check its name and the location",
			ErrNotArchived)
	}

	isLatest := p.Before == 0 && p.Time.IsZero()
	var selected Timeline
	var known, matches []string
	for _, t := range all {
		known = append(known, t.describe())
		isCandidate := t.Name == name
		if name == "" {
			isCandidate = !isLatest || !t.Superseded
		}
		if isCandidate && t.has(p) {
			selected = t
			matches = append(matches, t.describe())
		}
	}

	// Without a name, even a single match may not be the history that the caller means.
	isInferred := name == "" && len(matches) == 1
	if isInferred && otherGroupMayHaveServed(all, selected, p) {
		return Timeline{}, fmt.Errorf("archive: %w: only %s has that time, but it may not be the group that served "+
			"then; the timelines are %s", ErrAmbiguous, selected.Name, strings.Join(known, ", "))
	}

	if isInferred {
		if other, ok := findOverlap(all, selected.GroupID, p); ok {
			return Timeline{}, fmt.Errorf("archive: %w: %s has entries that are later than the start of its "+
				"successor, so the group was rolled back or a copy of it has used the archive; the timelines are %s",
				ErrAmbiguous, other.Name, strings.Join(known, ", "))
		}
	}

	switch len(matches) {
	case 0:
		return Timeline{}, fmt.Errorf("archive: %w; the timelines are %s", ErrNotArchived, strings.Join(known, ", "))
	case 1:
		return selected, nil
	default:
		return Timeline{}, fmt.Errorf("archive: %w: %s", ErrAmbiguous, strings.Join(matches, ", "))
	}
}

// findOverlap reports whether the group with the given ID has two histories at the point p. If so,
// it returns the timeline that overlaps its successor (see Timeline.Overlaps).
//
// The histories fork where that successor starts. Each may have continued in further timelines, so
// every point from the fork on is ambiguous, even after the overlapping timeline has ended.
func findOverlap(all []Timeline, groupID uint64, p Point) (Timeline, bool) {
	for _, t := range all {
		if t.GroupID == groupID && t.Overlaps && p.includes(t.successorStart) {
			return t, true
		}
	}
	return Timeline{}, false
}

// otherGroupMayHaveServed reports whether, at the time of p, the clients may have used another
// group than that of t. The other group has the same name but another ID, because a restore has
// created one of the two. The result is false if p is not a time.
//
// Suppose that the live group's timelines lack the time, because of the retention or a gap. The
// only match t may then belong to a test restore, or to a group that had been replaced. Selecting t
// would restore the wrong data.
func otherGroupMayHaveServed(all []Timeline, t Timeline, p Point) bool {
	if p.Time.IsZero() {
		return false
	}

	// If p lies within t, only a group that already existed at that time counts. If p is after the
	// last entry of t, every other group counts, because it may have replaced the group of t.
	mayHaveEnded := p.Time.After(t.Last.Time)
	return slices.ContainsFunc(all, func(other Timeline) bool {
		mayHaveServed := mayHaveEnded || !other.Created.After(p.Time)
		return other.GroupID != t.GroupID && mayHaveServed
	})
}

// Groups returns the sorted names of the groups in the archive. Each shard is a group.
func (r *Reader) Groups(ctx context.Context) ([]string, error) {
	dirs, err := list(ctx, r.Store, "", func(child string) (string, bool) { return strings.CutSuffix(child, "/") })
	if err != nil {
		return nil, err
	}

	// A directory without a timeline is not a group: the store may hold other data too.
	var groups []string
	for _, dir := range dirs {
		ids, err := list(ctx, r.Store, dir+"/", parseTimeline)
		if err != nil {
			return nil, err
		}
		if len(ids) > 0 {
			groups = append(groups, dir)
		}
	}
	slices.Sort(groups)
	return groups, nil
}

// Timelines returns the timelines of the named group, oldest first. After a restore they have
// several group IDs. An unknown name has no timelines.
//
// Timelines reads only the names of objects, so it needs no key, and fails only if a listing fails.
func (r *Reader) Timelines(ctx context.Context, group string) ([]Timeline, error) {
	ids, err := list(ctx, r.Store, group+"/", parseTimeline)
	if err != nil {
		return nil, err
	}

	// Sort by number, and drop the leftovers, or an empty timeline could seem to supersede the one
	// that has the entries.
	slices.SortStableFunc(ids, timelineID.compare)
	if ids, err = withoutLeftovers(ctx, r.Store, group, ids); err != nil {
		return nil, err
	}

	// Visit the highest number first, so that each timeline's successor is known.
	var all []Timeline
	successorStarts := map[uint64]Position{} // by group ID: where the timeline visited last began
	for _, id := range slices.Backward(ids) {
		// known has the two ends of the timeline's log, and the positions of its bases.
		known, err := knownPositions(ctx, newTimelineDir(r.Store, group, id.String()))
		if err != nil {
			return nil, err
		}
		if len(known) == 0 { // an empty directory, which a failed upload can leave
			continue
		}

		successorStart, hasSuccessor := successorStarts[id.group]
		t := Timeline{
			Group: group, Name: id.String(), GroupID: id.group, Created: id.created, Superseded: hasSuccessor,
			First:          slices.MinFunc(known, position.compare).public(),
			Last:           slices.MaxFunc(known, position.compare).public(),
			successorStart: successorStart,
		}
		t.Overlaps = t.Superseded && t.Last.Time.After(successorStart.Time)
		all = append(all, t)

		// t.First may not be where t began, because the retention deletes the oldest objects. Too
		// late a start would hide an overlap with the preceding timeline, so estimateStart falls
		// back on the time at which t was created.
		successorStarts[id.group] = t.estimateStart()
	}

	// A timeline's number orders it only among those of its group ID, so sort by the time of
	// creation. all is in descending order of the numbers. Reverse it first, so that the stable
	// sort leaves the timelines of the same second in ascending order.
	slices.Reverse(all)
	slices.SortStableFunc(all, func(a, b Timeline) int { return a.Created.Compare(b.Created) })
	return all, nil
}

// knownPositions returns the ends of a timeline's log and the positions of its bases, unsorted. The
// bases count because one can be restored even if the segments around it have been deleted.
func knownPositions(ctx context.Context, d timelineDir) ([]position, error) {
	bases, err := d.bases(ctx)
	if err != nil {
		return nil, err
	}
	var known []position
	for _, b := range bases {
		known = append(known, b.at)
	}

	e, ok, err := d.extent(ctx)
	if ok {
		known = append(known, e.start, e.head.last)
	}
	return known, err
}

// Descriptors lets a tool decode the requests that one release has accepted.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Descriptors struct {
	Release Release
	Methods []*pb.MethodOptions             // with the paths of their keys
	Files   *descriptorpb.FileDescriptorSet // the methods' files and their imports
}

// Descriptors returns the descriptors of the releases in t, oldest first. A release is absent if
// its primary failed before its first upload.
//
// Descriptors omits the objects that r.Identities cannot decrypt. These objects never expire, so an
// error would force the caller to keep every old key.
func (r *Reader) Descriptors(ctx context.Context, t Timeline) ([]Descriptors, error) {
	d := r.newDownload(t)
	names, err := d.meta(ctx)
	if err != nil {
		return nil, err
	}

	var all []Descriptors
	for _, name := range names {
		if !isRelease(name) {
			continue
		}
		err := d.read(ctx, name, func(m *pb.ArchiveObject, _ io.Reader) error {
			release := m.GetRelease()
			files := new(descriptorpb.FileDescriptorSet)
			all = append(all, Descriptors{Release: Release{Version: release.GetVersion(), Build: release.GetBuild()},
				Methods: release.GetMethods(), Files: files})

			// Fill in files, to which the new element points. damaged(nil) is nil.
			return damaged(proto.Unmarshal(release.GetFiles(), files))
		})
		if err != nil && !errors.Is(err, ErrEncrypted) {
			return nil, err
		}
	}
	return all, nil
}
