package archive

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/journal"
)

// closeTimeout limits the last upload of a replica that stops.
const closeTimeout = 3 * time.Second

// Journal is a journal whose log is also uploaded to a [Store]. It is safe for concurrent use.
type Journal struct {
	// Journal is the wrapped journal.
	//
	// Unstable: this serves Understudy's own packages and tests, and may change in any release.
	journal.Journal

	config config
	store  Store
	buffer atomic.Pointer[buffer] // Reset replaces it
	wake   chan struct{}          // requests an upload before the interval has passed

	uploader  atomic.Pointer[uploader] // nil before Archive
	closeOnce sync.Once
}

var (
	_ journal.Archiver      = (*Journal)(nil)
	_ journal.CrashRecorder = (*Journal)(nil)
	_ journal.StatsReporter = (*Journal)(nil)
)

// Wrap returns a journal for replica.WithJournal that stores everything in j, and uploads to s
// while the replica serves. Close it in place of j.
//
// Wrap fails if an option is invalid, or if j is not durable or cannot be loaded; the caller must
// then close j. It sends no request to s, whose failures appear in the replica's log and status.
func Wrap(j journal.Journal, s Store, opts ...Option) (*Journal, error) {
	c, err := newConfig(opts)
	switch {
	case err != nil:
		return nil, fmt.Errorf("archive: %w", err)
	case s == nil:
		return nil, errors.New("archive: the store is nil")
	case j == nil || j.Durability() == journal.InMemory:
		return nil, errors.New("archive: the replica keeps no log; give it a journal on disk")
	}

	contents, err := j.Load()
	if err != nil {
		return nil, fmt.Errorf("archive: load the journal: %w", err)
	}

	// Fill the buffer with the journal's records, because the previous process may not have
	// uploaded the last of them.
	b := newBuffer(contents.Owner, summarize(contents.Checkpoint), c.buffer)
	if contents.Records != nil {
		for record, err := range contents.Records {
			// A damaged log must not fail Wrap. The replica finds the same error when it loads the
			// journal, reports it, and replaces the journal's content.
			if err != nil {
				break
			}
			b.append(bytes.Clone(record))
		}
	}

	wrapped := &Journal{Journal: j, config: c, store: timeoutStore{s}, wake: make(chan struct{}, 1)}
	wrapped.buffer.Store(b)
	return wrapped, nil
}

// Archive implements journal.Archiver. It uploads until ctx ends. Only the replica calls it.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Archive(ctx context.Context, source journal.ArchiveSource) {
	u := &uploader{journal: j, source: source, stopped: make(chan struct{})}
	j.uploader.Store(u)
	u.run(ctx)
}

// ArchiveStatus implements journal.Archiver. It returns the zero status unless Archive is running.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) ArchiveStatus() journal.ArchiveStatus {
	if u := j.uploader.Load(); u != nil {
		return u.status()
	}
	return journal.ArchiveStatus{}
}

// UploadedTime returns the group's time at the last entry in the archive. It returns the zero time
// unless the replica is the primary and has found its timeline. It is safe for concurrent use.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) UploadedTime() time.Time {
	if u := j.uploader.Load(); u != nil {
		if r := u.published.Load(); r != nil {
			return r.uploadedTime
		}
	}
	return time.Time{}
}

// Append implements journal.Journal. It also copies the record to the buffer for the upload, and
// wakes the uploader early if the buffer is filling up. It never waits for the store.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Append(parts ...[]byte) uint64 {
	// Concat copies the parts. A part can be a slice of a much larger allocation, which the buffer
	// must not keep alive.
	if isFilling := j.buffer.Load().append(slices.Concat(parts...)); isFilling {
		j.requestUpload()
	}
	return j.Journal.Append(parts...)
}

// requestUpload wakes the uploader before its interval has passed. It never blocks.
func (j *Journal) requestUpload() {
	select {
	case j.wake <- struct{}{}:
	default: // a request is already pending
	}
}

// Reset implements journal.Journal. It also empties the buffer, so entries that have not been
// uploaded yet are left to the other replicas.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Reset(owner journal.Owner, incarnation uint64, c journal.CheckpointWriter) error {
	// The wrapped journal accepts only its own kind of writer, so unwrap c. origin is the
	// checkpoint at which the new buffer begins; a nil c leaves it without one.
	origin := summarize(nil)
	if own, ok := c.(*checkpointWriter); ok {
		c = own.CheckpointWriter
		origin = summarize(c.Read)
	}
	if err := j.Journal.Reset(owner, incarnation, c); err != nil {
		return err
	}

	// The old records may hold entries that the group has discarded.
	j.buffer.Store(newBuffer(owner, origin, j.config.buffer))
	return nil
}

// NewCheckpoint implements journal.Journal. It also wakes the uploader, and wraps the writer so
// that the uploader learns of the commit.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) NewCheckpoint() (journal.CheckpointWriter, error) {
	c, err := j.Journal.NewCheckpoint()
	if err != nil {
		return nil, err
	}

	// Committing the checkpoint will remove the earlier entries from the disk. This replica then
	// has them only in the buffer, which a crash would lose. So upload them now.
	j.requestUpload()
	return &checkpointWriter{CheckpointWriter: c, journal: j}, nil
}

// Close spends up to 3 s on uploading the remaining entries, and closes the wrapped journal. It
// only logs a failure of that upload. Call it after the replica's Serve has returned.
func (j *Journal) Close() error {
	j.closeOnce.Do(func() {
		u := j.uploader.Load()
		if u == nil { // the replica has never served
			return
		}

		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		defer cancel()

		// Upload in another goroutine, because a store may hang despite ctx, as a directory on an
		// unresponsive mount does.
		done := make(chan error, 1)
		go func() { done <- u.finish(ctx) }()

		var err error
		select {
		case err = <-done:
		case <-ctx.Done():
			err = ctx.Err()
		}
		if err != nil {
			u.source.Log.Warn("stopping without uploading the last entries to the archive", "err", err)
		}
	})
	return j.Journal.Close()
}

// Full reports whether the wrapped journal's disk is full, so that the replica can free space with
// a checkpoint. It returns false if that journal has no method Full.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Full() bool {
	inner, ok := j.Journal.(interface{ Full() bool })
	return ok && inner.Full()
}

// SetCrashRecord implements journal.CrashRecorder. It passes record to the wrapped journal, and
// does nothing if that is no CrashRecorder.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) SetCrashRecord(record []byte) {
	if inner, ok := j.Journal.(journal.CrashRecorder); ok {
		inner.SetCrashRecord(record)
	}
}

// CrashRecord implements journal.CrashRecorder. It returns the wrapped journal's record, or nil if
// that journal is no CrashRecorder.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) CrashRecord() []byte {
	if inner, ok := j.Journal.(journal.CrashRecorder); ok {
		return inner.CrashRecord()
	}
	return nil
}

// Stats implements journal.StatsReporter. It returns those of the wrapped journal, or zero.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Stats() journal.Stats {
	if inner, ok := j.Journal.(journal.StatsReporter); ok {
		return inner.Stats()
	}
	return journal.Stats{}
}

// checkpointWriter reports a commit to the buffer, so that the uploader need not poll the disk.
type checkpointWriter struct {
	journal.CheckpointWriter
	journal *Journal
}

// Commit implements journal.CheckpointWriter. After a successful commit it records the checkpoint
// in the buffer, where the uploader finds it as the candidate for the next base.
func (c *checkpointWriter) Commit(upTo uint64) error {
	// Load the buffer before the commit. If Reset replaces the log meanwhile, the new buffer must
	// not receive this checkpoint of the old log.
	b := c.journal.buffer.Load()
	s := summarize(c.Read)
	if err := c.CheckpointWriter.Commit(upTo); err != nil {
		return err
	}
	b.commit(s)
	return nil
}

// summary is what the uploader needs to know about a checkpoint.
type summary struct {
	err      error // why it cannot be read; that must not fail the journal
	at       position
	size     int64
	protocol uint32
	promoted uint64 // the epoch of the latest promotion in its state, or 0
	sharded  bool
}

var errNoCheckpoint = errors.New("the journal has no checkpoint")

// summarize opens a checkpoint with open, and reads its header. A nil open means that there is no
// checkpoint. That and any failure are reported in the summary's field err.
func summarize(open func() (journal.File, error)) summary {
	if open == nil {
		return summary{err: errNoCheckpoint}
	}
	f, err := open()
	if err != nil {
		return summary{err: err}
	}
	defer f.Close()
	return summarizeFile(f)
}

// summarizeFile is like summarize for an open checkpoint, which it does not close.
func summarizeFile(f journal.File) summary {
	h, err := checkpoint.Peek(f, f.Size(), "executed", "last_time", "protocol", "discarded", "shard")
	return summary{err: err, at: position{entry: h.GetExecuted(), time: h.GetLastTime()}, size: f.Size(),
		protocol: h.GetProtocol(), promoted: h.GetDiscarded().GetPromotedEpoch(), sharded: h.GetShard() != nil}
}
