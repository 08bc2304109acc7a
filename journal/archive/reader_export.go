package archive

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// ExportOptions selects the content of a snapshot file.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type ExportOptions struct {
	To Point // the file's last entry
	// From, if not zero, makes the file start at a base at or before that point, so that a replay
	// executes all entries after it. A restore needs no From.
	From Point
	// IgnoreMoves permits a point of a shard that precedes a move of slots. The restored shard
	// then disagrees with the others about those slots.
	IgnoreMoves bool
}

// Exported describes a snapshot file.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Exported struct {
	Base, Last Position // the file has the state at Base, and the entries from there to Last
	Release    Release  // the release with which to restore it
	// OtherVersions lists the versions that accepted entries which Release is not known to have
	// executed. An operator must then complete the restore with understudyctl promote. Without
	// From, that happens only if the first base of Release was not uploaded before its next
	// checkpoint.
	OtherVersions []string
	Unverified    int      // entries whose output a replay cannot compare with the primary's
	Skipped       []string // the IDs of understudyctl skip, which also apply to the file

	isLatest bool // Last is the last entry of its timeline
}

// maxSilentDistance is how far the last entry may precede the requested time without a warning.
const maxSilentDistance = 5 * time.Second

// DistanceWarning returns a warning for the operator if the file ends much earlier than the
// requested time at, which may be zero. Otherwise it returns the empty string. The archive cannot
// tell an idle group from the other causes.
func (e Exported) DistanceWarning(at time.Time) string {
	distance := at.Sub(e.Last.Time)
	if distance <= maxSilentDistance {
		return ""
	}

	causes := "the group was idle or down"
	if e.isLatest {
		causes += ", its later entries were not uploaded"
	}
	return fmt.Sprintf("the file ends with entry %d, which is %v before --at; either %s, or its clock differed "+
		"from yours; check the entry with understudyctl log, and use --before to select one exactly",
		e.Last.Entry, distance.Round(time.Second), causes)
}

// Export writes a snapshot file with the state of t at a point, for understudyctl snapshot restore
// or a replay. The file is not encrypted. After an error the caller must discard the output.
//
// Export starts at the newest readable base of the release that accepted the last entry. It fails
// with [ErrNotArchived] if no base leads to the point, with [ErrDamaged], [ErrMissing] or
// [ErrEncrypted] if an object on the way is unusable, and with [ErrSlotsMoved] as described in
// [ExportOptions].
func (r *Reader) Export(ctx context.Context, w io.Writer, t Timeline, o ExportOptions) (Exported, error) {
	if err := errors.Join(o.To.check(), o.From.check()); err != nil {
		return Exported{}, err
	}
	if t.isUnlisted { // the initial state would pass for the latest one
		return Exported{}, errUnlisted
	}
	if !t.has(o.To) {
		return Exported{}, fmt.Errorf("archive: %w; the timeline is %s", ErrNotArchived, t.describe())
	}

	// The group may have uploaded more since the caller listed t. If the point is at or after
	// t.Last, fix it at t.Last, so that the file ends at the entry that the caller has seen.
	if o.To.includes(t.Last) {
		o.To = Point{Before: t.Last.Entry + 1}
	}

	x := &export{download: r.newDownload(t), timeline: t, options: o, listedSince: math.MaxInt64}
	b, err := x.plan(ctx)
	if err != nil {
		return Exported{}, err
	}
	if err := x.write(ctx, w, b); err != nil {
		return Exported{}, err
	}
	x.result.isLatest = x.result.Last.Entry == t.Last.Entry
	return x.result, nil
}

// export is one call of Export.
type export struct {
	*download
	timeline Timeline
	options  ExportOptions

	segments    []segment // the chain from the time listedSince on
	listedSince int64     // in Unix microseconds; math.MaxInt64 before the first listing
	result      Exported
}

// plan decides the content of the snapshot file, and returns the base at which the file starts. It
// stores the file's last entry, that entry's release and the skipped executions in x.result.
func (x *export) plan(ctx context.Context) (base, error) {
	bases, err := x.basesBeforePoint(ctx)
	if err != nil {
		return base{}, err
	}

	// bases is not empty, and has the newest base first.
	if err := x.findLast(ctx, bases[0]); err != nil {
		return base{}, err
	}
	if err := x.findSkips(ctx); err != nil {
		return base{}, err
	}

	// Prefer the bases of the release that findLast has found, so that a restore needs no other.
	return x.chooseBase(ctx, rankBases(bases, x.result.Release))
}

// basesBeforePoint returns the bases that are at or before both options.To and options.From, newest
// first. It fails with ErrNotArchived if there is none.
func (x *export) basesBeforePoint(ctx context.Context) ([]base, error) {
	bases, err := x.bases(ctx)
	if err != nil {
		return nil, err
	}
	bases = slices.DeleteFunc(bases, func(b base) bool {
		return !x.options.To.includes(b.at.public()) || !x.options.From.includes(b.at.public())
	})
	if len(bases) == 0 {
		return nil, fmt.Errorf("archive: %w: no base of timeline %s precedes it; choose a later point",
			ErrNotArchived, x.timeline.Name)
	}

	// bases is in the order of upload. Reverse it before the stable sort, so that of two bases at
	// the same position, the later upload comes first.
	slices.Reverse(bases)
	slices.SortStableFunc(bases, func(a, b base) int { return b.at.compare(a.at) })
	return bases, nil
}

// chooseBase returns the first candidate that is readable, and from which the log leads to the last
// entry of the snapshot file. If no candidate qualifies, it returns the error of the first. If the
// store fails, it returns that error at once.
func (x *export) chooseBase(ctx context.Context, candidates []base) (base, error) {
	var problem error
	for i, b := range candidates {
		err := x.checkLog(ctx, b)

		// Damage shows only at the end of a download. By then x.write has produced output, and
		// cannot switch to another base. So if there is an alternative, check this base with an
		// extra download first.
		hasAlternative := i < len(candidates)-1
		if err == nil && hasAlternative {
			_, err = x.checkBase(ctx, b)
		}

		if !isUnusable(err) { // b is usable, or the store has failed
			return b, err
		}
		problem = cmp.Or(problem, err)
	}
	return base{}, problem
}

// isUnusable reports whether err means that one object is damaged, missing or encrypted to another
// key, so that an export may still succeed with other objects. The last case arises after a change
// of the recipients, when each key decrypts only some of the objects.
func isUnusable(err error) bool { return isProblem(err) || errors.Is(err, ErrEncrypted) }

// rankBases returns the bases in the order in which an export should try them. The bases that the
// given release has uploaded come first, because a restore from one of them needs no other release.
//
// It omits the bases from before the latest promotion. Replaying the log from them would not
// produce the promoted state.
func rankBases(newestFirst []base, release Release) []base {
	var own, others []base
	for _, b := range newestFirst {
		switch {
		case b.promoted != newestFirst[0].promoted: // omit b: a promotion has followed it
		case b.build == release.Build:
			own = append(own, b)
		default:
			others = append(others, b)
		}
	}
	return append(own, others...)
}

// listFrom makes x.segments, the cached part of the chain, reach from the base b to the head. It
// lists the store, unless an earlier call has already covered the time of b.
func (x *export) listFrom(ctx context.Context, b base) error {
	if b.at.time >= x.listedSince {
		return nil
	}

	all, err := x.segmentsSince(ctx, b.at.time)
	if err != nil {
		return err
	}

	x.segments = chain(all)
	x.listedSince = b.at.time
	return nil
}

// between returns the segments that have any of the entries (after, last]. It searches only
// x.segments, so listFrom must have covered those entries.
func (x *export) between(after, last uint64) []segment {
	return slices.DeleteFunc(slices.Clone(x.segments), func(s segment) bool {
		overlaps := max(s.after.entry, after) < min(s.last.entry, last)
		return !overlaps
	})
}

// loadEntry downloads the segment that has the entry with order number k, and returns that entry.
// It fails with ErrMissing if no segment of x.segments has it.
func (x *export) loadEntry(ctx context.Context, k uint64) (*logEntry, error) {
	i := slices.IndexFunc(x.segments, func(s segment) bool { return s.last.entry >= k })
	if i < 0 {
		return nil, x.missing("", k-1, k) // the missing segment's name is unknown
	}

	s := x.load(ctx, x.segments[i])
	if s.err != nil {
		return nil, s.err
	}
	if s.after.entry >= k { // k is in a hole before s
		return nil, x.missingBefore(s, k-1)
	}
	return &s.log[k-s.after.entry-1], nil
}

// findLast sets x.result.Last to the last entry of the snapshot file, and x.result.Release to the
// release that accepted that entry. newest is the newest base at which the file may start.
func (x *export) findLast(ctx context.Context, newest base) error {
	// Fill x.segments, which lastOrderNum and loadEntry search.
	if err := x.listFrom(ctx, newest); err != nil {
		return err
	}
	k, err := x.lastOrderNum(ctx, newest.at.entry)
	if err != nil {
		return err
	}

	// If the point is exactly at the base, the file needs no segment. So if the segment with entry
	// k has expired or is unreadable, take the position and the release from the base.
	e, err := x.loadEntry(ctx, k)
	if isUnusable(err) && k == newest.at.entry {
		x.result.Last = newest.at.public()
		x.result.Release.Build = newest.build
		return nil
	}
	if err != nil {
		return err
	}
	x.result.Last = e.position().public()
	x.result.Release = e.release
	return nil
}

// lastOrderNum returns the order number of the last entry that the point x.options.To includes. If
// the point is a time, it downloads the segment around that time, and fails with ErrMissing if the
// log lacks that segment.
//
// lastKnown is an entry that the point is known to include. It serves only to name the missing
// entries in the error.
func (x *export) lastOrderNum(ctx context.Context, lastKnown uint64) (uint64, error) {
	to := x.options.To
	if to.Before != 0 {
		return to.Before - 1, nil
	}

	// The point is a time. Find the first entry after that time, and return its predecessor.
	// Returning the last entry found before the time would be wrong: a hole may follow that entry,
	// and hide others that the point includes.
	for _, s := range x.segments {
		if to.includes(s.last.public()) {
			lastKnown = s.last.entry
			continue
		}

		loaded := x.load(ctx, s)
		if loaded.err != nil {
			return 0, loaded.err
		}
		if !to.includes(s.after.public()) { // the time is in a hole before s
			return 0, x.missingBefore(loaded, lastKnown)
		}

		// s starts at or before the time and ends after it, so IndexFunc finds an entry.
		isLater := func(e logEntry) bool { return !to.includes(e.position().public()) }
		included := slices.IndexFunc(loaded.log, isLater)
		return s.after.entry + uint64(included), nil
	}
	return 0, x.missing("", lastKnown, x.timeline.Last.Entry)
}

// findSkips sets x.result.Skipped to the IDs of the executions that an operator has skipped.
// Without those IDs, the restored group would crash in the same executions again. It omits the
// executions that were created after x.result.Last, where the export ends.
func (x *export) findSkips(ctx context.Context) error {
	names, err := x.meta(ctx)
	for _, name := range names {
		if id, entry, ok := parseSkip(name); ok && entry <= x.result.Last.Entry {
			x.result.Skipped = append(x.result.Skipped, id)
		}
	}

	// A skip can be uploaded more than once. meta sorts the names, so the duplicates are adjacent.
	x.result.Skipped = slices.Compact(x.result.Skipped)
	return err
}

var errOtherHistory = fmt.Errorf("%w: it belongs to another history than the rest of the timeline", ErrDamaged)

// checkLog checks that the log leads from the base b to x.result.Last, where the export ends. It
// returns ErrMissing for a hole. It returns errOtherHistory if b lies on a branch that a rollback
// has discarded.
//
// It downloads a segment only if b lies inside it, or to name a missing one. So it does not detect
// every damaged segment.
func (x *export) checkLog(ctx context.Context, b base) error {
	if err := x.listFrom(ctx, b); err != nil {
		return err
	}

	at := b.at // the log is known to lead from b to here
	for _, s := range x.between(b.at.entry, x.result.Last.Entry) {
		start := s.after
		if start.entry > at.entry { // a hole precedes s
			// Download s only because it records the name of its missing predecessor.
			return x.missingBefore(x.load(ctx, s), at.entry)
		}
		if start.entry < at.entry { // b is inside s, so compare b with the entry of s at its number
			e, err := x.loadEntry(ctx, at.entry)
			if err != nil {
				return err
			}
			start = e.position()
		}

		// The same order number at another time is an entry from the other side of a rollback.
		if start != at {
			return &objectError{Object: b.name, Err: errOtherHistory}
		}
		at = s.last
	}

	if at.entry < x.result.Last.Entry {
		return x.missing("", at.entry, x.result.Last.Entry)
	}

	// If the file ends at b, the loop has compared nothing, so compare b with the last entry here.
	needsNoLog := b.at.entry >= x.result.Last.Entry
	if needsNoLog && b.at.public() != x.result.Last {
		return &objectError{Object: b.name, Err: errOtherHistory}
	}
	return nil
}

// write writes the snapshot file to w: a header, the checkpoint of b, and the entries after b. It
// completes x.result on the way. Unless IgnoreMoves is set, it fails with ErrSlotsMoved if the
// shard may have gained or lost slots after the file's last entry.
func (x *export) write(ctx context.Context, w io.Writer, b base) error {
	x.result.Base = b.at.public()
	x.expect(1 + len(x.between(b.at.entry, x.result.Last.Entry))) // the base and the segments

	// x.read attributes every error of the callback to the base. The base is not at fault if w
	// fails or a segment is damaged, so the callback stores such errors in exportErr. The error of
	// x.read takes precedence, because a damaged base can make the callback fail too.
	var exportErr error
	err := x.read(ctx, b.name, func(m *pb.ArchiveObject, body io.Reader) error {
		baseInfo := m.GetBase()
		if baseInfo.GetSnapshot() == nil {
			return fmt.Errorf("%w: it is no base", ErrDamaged)
		}
		if !x.options.IgnoreMoves {
			exportErr = findMoves(x.timeline, x.segments, baseInfo.GetSharded()).check(x.result.Last.Entry)
		}
		if exportErr == nil {
			// Copy also verifies the checkpoint. x.records downloads the segments while Write
			// consumes them.
			copyCheckpoint := func(w io.Writer) error { return checkpoint.Copy(w, body) }
			exportErr = snapshot.Write(w, x.header(b, baseInfo), copyCheckpoint, x.records(ctx, b, baseInfo))
		}
		return nil
	})
	return cmp.Or(err, exportErr)
}

// header returns the header of a snapshot file that starts at the base b. baseInfo is the message
// that was uploaded with b.
//
// It may also change x.result.Release, the release with which to restore the file. So far that is
// the release that accepted the file's last entry.
func (x *export) header(b base, baseInfo *pb.ArchiveBase) *pb.SnapshotHeader {
	h := proto.CloneOf(baseInfo.GetSnapshot())

	// A release can restore every entry that it has executed, even if an older release accepted the
	// entry. So if the release that uploaded b has executed all of the file's entries, choose that
	// release.
	uploader := Release{Version: ownVersion(h.GetVersions()), Build: b.build}
	executedByUploader := max(baseInfo.GetExecuted(), b.at.entry)
	if x.result.Last.Entry <= executedByUploader {
		x.result.Release = uploader
	}

	// h was copied from the base, so it lists the uploader's versions. It must name the version
	// that restores the file.
	if x.result.Release.Version != uploader.Version {
		h.Versions = new(x.result.Release.Version)
	}

	h.SavedAt = max(x.result.Last.Time.UnixMicro(), 0) // the zero Time is negative
	h.Skipped = x.result.Skipped
	return h
}

// records downloads the entries from the base b to the file's last entry, and yields them as
// encoded journal records. It stops after an error.
func (x *export) records(ctx context.Context, b base, baseInfo *pb.ArchiveBase) iter.Seq2[[]byte, error] {
	return func(yield func([]byte, error) bool) {
		seal := wire.NewSeal(baseInfo.GetSnapshot().GetSecret())
		for s := range x.loadAll(ctx, x.between(b.at.entry, x.result.Last.Entry)) {
			// selectEntries returns the error of a failed download, and also updates x.result.
			log, err := x.selectEntries(s, baseInfo)
			if err != nil {
				yield(nil, err)
				return
			}
			for _, r := range encodeRecords(seal, log) {
				if !yield(proto.Marshal(r)) {
					return
				}
			}
		}
	}
}

// selectEntries returns the entries of s that belong in the snapshot file, each labeled with the
// version that can restore it. It also updates x.result.OtherVersions and x.result.Unverified.
// baseInfo describes the base at which the file starts.
//
// It fails if s could not be read, if s belongs to another history than the base, or if one of the
// selected entries is a promotion.
func (x *export) selectEntries(s loadedSegment, baseInfo *pb.ArchiveBase) ([]logEntry, error) {
	if s.err != nil {
		return nil, s.err
	}

	// One history has one secret, so a segment with another secret cannot continue the base.
	if !bytes.Equal(s.message.GetSecret(), baseInfo.GetSnapshot().GetSecret()) {
		return nil, &objectError{Object: s.name, Err: errOtherHistory}
	}

	result := &x.result
	log := slices.DeleteFunc(s.log, func(e logEntry) bool {
		return uint64(e.OrderNum) <= result.Base.Entry || uint64(e.OrderNum) > result.Last.Entry
	})
	for i := range log {
		e := &log[i]
		if e.isPromotion() {
			return nil, fmt.Errorf("archive: %w: entry %d promotes a replica's state, to which the log does not "+
				"lead; choose a point before it, or after the next base", ErrNotArchived, e.OrderNum)
		}

		// A restore waits for an operator's approval if an entry is labeled with another version
		// than that of the restoring release. The release that uploaded the base needs no approval
		// for an entry that it has already executed. So label such an entry with that release's
		// version.
		if uint64(e.OrderNum) <= baseInfo.GetExecuted() {
			e.version = ownVersion(baseInfo.GetSnapshot().GetVersions())
		}
		if e.version != result.Release.Version && !slices.Contains(result.OtherVersions, e.version) {
			result.OtherVersions = append(result.OtherVersions, e.version)
		}
		if e.isUnverified() {
			result.Unverified++
		}
	}
	return log, nil
}
