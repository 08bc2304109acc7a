package archive

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// ErrDiscarded means that a timeline has continued from before a position.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
var ErrDiscarded = errors.New("a rollback has discarded the entry")

// TimelineNames returns the sorted names of a group's timelines, with one call of Store.List.
// Unlike [Reader.Timelines], it includes those that are still empty.
func (r *Reader) TimelineNames(ctx context.Context, group string) ([]string, error) {
	return list(ctx, r.Store, group+"/", func(child string) (string, bool) {
		id, ok := parseTimeline(child)
		return id.String(), ok
	})
}

// NamedTimeline returns a Timeline with only the fields that follow from its name, without reading
// the store. It fails if name is not the name of a timeline.
//
// Those fields suffice to read the timeline's bases and entries, even after the retention has
// deleted some of its objects. [Reader.Export] and [Reader.Verify] refuse the result, because they
// need the other fields from [Reader.Timelines].
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func NamedTimeline(group, name string) (Timeline, error) {
	id, ok := parseTimeline(name + "/")
	if !ok {
		return Timeline{}, fmt.Errorf("archive: %q is not the name of a timeline", name)
	}
	return Timeline{Group: group, Name: name, GroupID: id.group, Created: id.created, isUnlisted: true}, nil
}

// Base is a checkpoint in a timeline.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Base struct {
	Position
	Build uint64 // of the release that has uploaded it; see [Release]

	name string
}

// Bases returns the bases of t, newest first.
func (r *Reader) Bases(ctx context.Context, t Timeline) ([]Base, error) {
	all, err := r.newDownload(t).bases(ctx)
	slices.SortStableFunc(all, func(a, b base) int { return a.at.compare(b.at) })

	var bases []Base
	for _, b := range slices.Backward(all) {
		bases = append(bases, Base{Position: b.at.public(), Build: b.build, name: b.name})
	}
	return bases, err
}

// WriteBase writes b as a snapshot file that has no entries. The file's header lists all executions
// that an operator has skipped in t. After an error the caller must discard the output.
func (r *Reader) WriteBase(ctx context.Context, w io.Writer, t Timeline, b Base) error {
	d := r.newDownload(t)
	meta, err := d.meta(ctx)
	if err != nil {
		return err
	}

	// d.read attributes every error of the callback to the base. The base is not at fault if w
	// fails, so the callback stores that error in writeErr. The error of d.read takes precedence,
	// because a damaged base can make the write fail too.
	var writeErr error
	err = d.read(ctx, b.name, func(m *pb.ArchiveObject, body io.Reader) error {
		header := m.GetBase().GetSnapshot()
		if header == nil {
			return fmt.Errorf("%w: it is no base", ErrDamaged)
		}
		header.Skipped = skipsIn(meta)

		// Copy also verifies the checkpoint. The final nil means that no records follow it.
		writeErr = snapshot.Write(w, header, func(w io.Writer) error { return checkpoint.Copy(w, body) }, nil)
		return nil
	})
	if err != nil {
		return err
	}
	return writeErr
}

// skipsIn returns the IDs of the skipped executions that the named objects record. It ignores the
// names of other objects.
func skipsIn(names []string) (ids []string) {
	for _, name := range names {
		if id, _, ok := parseSkip(name); ok {
			ids = append(ids, id)
		}
	}
	return ids
}

// Record holds consecutive entries that one release has accepted, and their checksums.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Record struct {
	Log     *pb.JournalRecord
	Release Release
	Skipped []string // the IDs of understudyctl skip that its uploader knew
}

// Tail iterates over the entries of t that follow the position after, as far as the store has them
// now.
//
// If the log does not continue, the iteration ends with an error that wraps [ErrMissing],
// [ErrDamaged], [ErrDiscarded] or, at a promotion, [ErrNotArchived]. ErrMissing can be temporary,
// because a listing may omit a segment that arrives meanwhile.
func (r *Reader) Tail(ctx context.Context, t Timeline, after Position) iter.Seq2[Record, error] {
	at := after.private()
	return func(yield func(Record, error) bool) {
		if err := r.newDownload(t).tail(ctx, at, func(r Record) bool { return yield(r, nil) }); err != nil {
			yield(Record{}, err)
		}
	}
}

// HasEntry reports whether the log of t has the entry at p, or starts directly after it. An entry
// with the same order number but another time belongs to another history, and does not count.
//
// HasEntry downloads at most one segment. If that fails, its error can wrap [ErrMissing] or
// [ErrDamaged].
func (r *Reader) HasEntry(ctx context.Context, t Timeline, p Position) (bool, error) {
	at := p.private()
	d := r.newDownload(t)
	all, err := d.segmentsSince(ctx, at.time)
	if err != nil {
		return false, err
	}

	for _, s := range chain(all) {
		if s.after == at || s.last == at {
			return true, nil
		}

		isInside := s.after.entry < at.entry && at.entry < s.last.entry
		if isInside {
			loaded := d.load(ctx, s)
			return slices.ContainsFunc(loaded.log, func(e logEntry) bool { return e.position() == at }), loaded.err
		}
	}
	return false, nil
}

// private is the inverse of position.public.
func (p Position) private() position {
	if p.Time.IsZero() { // the initial state has the time 0, but the zero Time is negative
		return position{entry: p.Entry}
	}
	return position{entry: p.Entry, time: p.Time.UnixMicro()}
}

// tail implements [Reader.Tail]. It passes the entries after the position at to yield, as records,
// until the log ends or yield returns false. It returns the error that prevents it from continuing.
func (d *download) tail(ctx context.Context, at position, yield func(Record) bool) error {
	all, err := d.segmentsSince(ctx, at.time)
	if err != nil {
		return err
	}

	// Drop the segments that have no entry after the position.
	segments := chain(all)
	for len(segments) > 0 && segments[0].last.entry <= at.entry {
		// This segment ends at or before the caller's order number, so it should not end after the
		// caller's time. If it does, the group was rolled back, and has reused the order numbers.
		// It cannot end before that time, because segmentsSince omits such segments.
		if segments[0].last.time != at.time {
			return discarded(at)
		}
		segments = segments[1:]
	}

	for s := range d.loadAll(ctx, segments) {
		// At a promotion there are both entries and an error, so yield the entries first.
		log, err := d.entriesAfter(s, at)
		for _, record := range encodeRecords(wire.NewSeal(s.message.GetSecret()), log) {
			release := record.GetChecksums().GetReleases()[0] // encodeRecords sets exactly one
			if !yield(Record{Log: record, Release: Release{Version: release.GetVersion(), Build: release.GetBuild()},
				Skipped: skipsIn(s.message.GetReferences())}) {
				return nil
			}
		}
		if err != nil {
			return err
		}
		at = s.last
	}
	return nil
}

// entriesAfter returns the entries of s that follow the position at. For the segment (40, 95] and a
// position at entry 60, those are the entries 61 to 95. The caller must ensure that at.entry <=
// s.last.entry, or entriesAfter panics; tail does so by dropping the earlier segments.
//
// It fails if s could not be read, if a hole lies between at and s, or if a rollback has discarded
// the position. If a promotion follows the position in s, it returns both the entries before the
// promotion and an error.
func (d *download) entriesAfter(s loadedSegment, at position) ([]logEntry, error) {
	if s.err != nil {
		return nil, s.err
	}
	if s.after.entry > at.entry {
		return nil, d.missingBefore(s, at.entry)
	}

	// Skip the entries that the caller has already. After a failover, two replicas may have
	// uploaded the same entries in different segments, so the position can be inside s.
	known := at.entry - s.after.entry
	start := s.after
	if known > 0 {
		start = s.log[known-1].position()
	}

	// The same order number at another time is an entry from the other side of a rollback.
	if start != at {
		return nil, discarded(at)
	}

	log := s.log[known:]
	if i := slices.IndexFunc(log, func(e logEntry) bool { return e.isPromotion() }); i >= 0 {
		return log[:i], fmt.Errorf("archive: %w: entry %d promotes a replica's state, to which the log does not lead",
			ErrNotArchived, log[i].OrderNum)
	}
	return log, nil
}

// discarded returns the ErrDiscarded for the entry at a position.
func discarded(at position) error { return fmt.Errorf("archive: entry %d: %w", at.entry, ErrDiscarded) }
