package archive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"sync"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// prefetch is the number of segments that are downloaded at a time. An hour has 3,600 small ones,
// so the latency of the store would otherwise dominate a restore.
const prefetch = 16

// objectError is the failure to read an object.
type objectError Problem

func (e *objectError) Error() string { return fmt.Sprintf("archive: read %s: %v", e.Object, e.Err) }

func (e *objectError) Unwrap() error { return e.Err }

// isProblem reports whether err means that an object is damaged or missing. Unlike a failure of the
// store, that is a fault of the archive itself, which a retry cannot remove.
func isProblem(err error) bool { return errors.Is(err, ErrDamaged) || errors.Is(err, ErrMissing) }

// download reads the objects of a timeline for one operation of a Reader.
type download struct {
	timelineDir
	reader *Reader

	mu       sync.Mutex // guards progress, and orders the calls of Reader.Progress
	progress Progress
}

func (r *Reader) newDownload(t Timeline) *download {
	return &download{timelineDir: newTimelineDir(r.Store, t.Group, t.Name), reader: r}
}

// expect announces that n more objects will be read, and raises the total of the progress if it is
// too low for that. It does not simply add n, because an operation and read both announce the same
// object.
func (d *download) expect(n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.progress.TotalObjects = max(d.progress.TotalObjects, d.progress.Objects+n)
}

// advance adds downloaded objects and bytes to the progress, and reports it.
func (d *download) advance(objects, bytes int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.progress.Objects += objects
	d.progress.Bytes += int64(bytes)
	if d.reader.Progress != nil {
		d.reader.Progress(d.progress)
	}
}

// Write implements io.Writer. It discards b, and adds its length to the progress. read copies each
// download here.
func (d *download) Write(b []byte) (int, error) {
	d.advance(0, len(b))
	return len(b), nil
}

// read downloads the named object, and counts it in the progress. It calls use with the object's
// message and the rest of its payload. The checksum is verified last, so the caller may trust that
// data only after read has returned nil.
//
// Every error is an *objectError, including an error from use. It wraps ErrMissing if the store has
// no such object. If the download breaks off or the footer does not match, that error replaces the
// error from use, so use may report every failure as damage.
func (d *download) read(ctx context.Context, name string, use func(*pb.ArchiveObject, io.Reader) error) error {
	d.expect(1)
	defer d.advance(1, 0)

	r, err := d.store.Get(ctx, name)
	if errors.Is(err, fs.ErrNotExist) {
		err = ErrMissing
	}
	if err == nil {
		defer r.Close()
		err = readObject(io.TeeReader(r, d), name, d.reader.Identities, use)
	}
	if err != nil {
		return &objectError{Object: name, Err: err}
	}
	return nil
}

// checkBase downloads the base b to verify it, and returns its header, which is valid only if err
// is nil. The error wraps ErrDamaged, ErrMissing or ErrEncrypted if b is unusable. A failure of the
// store or the network wraps none of them.
func (d *download) checkBase(ctx context.Context, b base) (header *pb.ArchiveBase, err error) {
	err = d.read(ctx, b.name, func(m *pb.ArchiveObject, body io.Reader) error {
		header = m.GetBase()

		// Copy verifies the checkpoint's checksum as it reads, and damaged(nil) is nil. A broken
		// connection also fails Copy, but d.read then returns the connection's error instead of
		// this ErrDamaged.
		return damaged(checkpoint.Copy(io.Discard, body))
	})
	return header, err
}

// loadedSegment is the result of reading a segment.
type loadedSegment struct {
	segment
	message *pb.ArchiveSegment
	log     []logEntry
	err     error // if not nil, message and log are nil
}

// load downloads and decodes a segment. The result has the error, if any, so that a caller can
// continue after a damaged segment.
func (d *download) load(ctx context.Context, s segment) loadedSegment {
	loaded := loadedSegment{segment: s}
	err := d.read(ctx, s.name, func(m *pb.ArchiveObject, _ io.Reader) (err error) {
		loaded.message = m.GetSegment()
		loaded.log, err = decodeSegment(s, loaded.message)
		return damaged(err) // nil if err is nil
	})
	if err != nil {
		return loadedSegment{segment: s, err: err}
	}
	return loaded
}

// loadAll downloads the given segments, up to prefetch at a time, and yields them in order. A
// failed download does not end the iteration: its result has the error.
func (d *download) loadAll(ctx context.Context, segments []segment) iter.Seq[loadedSegment] {
	return func(yield func(loadedSegment) bool) {
		// If the caller stops early, cancel the remaining downloads and then wait for them, so that
		// none reports progress after the operation has returned.
		var running sync.WaitGroup
		defer running.Wait()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		d.expect(len(segments))

		var queue []chan loadedSegment // the downloads that have started, from segments[i] on
		for i := range segments {
			// Start downloads until prefetch of them are queued, and then wait for the oldest.
			started := i + len(queue)
			wanted := min(i+prefetch, len(segments))
			for _, s := range segments[started:wanted] {
				result := make(chan loadedSegment, 1)
				queue = append(queue, result)
				running.Go(func() { result <- d.load(ctx, s) })
			}

			if !yield(<-queue[0]) {
				return
			}
			queue = queue[1:]
		}
	}
}

// missingBefore returns the ErrMissing for the hole between order number after and the segment s.
// Each segment records its predecessor's name, so the error names the missing object. If s could
// not be loaded, the error names the log's directory instead, and omits s.err.
func (d *download) missingBefore(s loadedSegment, after uint64) error {
	return d.missing(s.message.GetPrevious(), after, s.after.entry)
}

// missing returns an ErrMissing for the absent entries (after, last]. name is the segment that
// should hold the last of them. If name is empty, the error names the log's directory instead.
func (d *download) missing(name string, after, last uint64) error {
	return &objectError{Object: cmp.Or(name, d.path+logDir),
		Err: fmt.Errorf("%w: the log lacks entries %d to %d", ErrMissing, after+1, last)}
}
