package mirror

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/replica"
)

// progressInterval is the time between two reports of an export's progress.
const progressInterval = time.Second

// Export writes the state at a point of the archive as a snapshot file without entries, whose rows
// understudyctl can read. timeline may be empty if only one timeline has the point; see
// archive.Select. The other arguments are those of [Run]. Export logs its progress, and performs no
// side effects.
//
// Export fails with [ErrRelease] if an output differs from the primary's, or if another version has
// accepted an entry that has no checksum. The file is not encrypted. After an error the caller must
// discard the output.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func Export(
	ctx context.Context, w io.Writer, store archive.Store, timeline string, point archive.Point,
	service string, kind replica.Kind, register func(grpc.ServiceRegistrar), opts ...Option,
) (archive.Exported, error) {
	r, err := newRelease(service, kind, register, newOptions(opts))
	if err != nil {
		return archive.Exported{}, fmt.Errorf("export: %w", err)
	}

	x := &export{release: r, reported: time.Now()}
	spool := newSpool()
	defer spool.Close()

	exported, err := x.download(ctx, spool, store, timeline, point)
	if err == nil {
		err = r.runUntilDone(ctx, &x.executing, func(ctx context.Context) error {
			return x.execute(ctx, w, spool.Reader(), exported)
		})
	}
	if err != nil {
		return archive.Exported{}, fmt.Errorf("export: %w", err)
	}
	return exported, nil
}

// export is one call of Export.
type export struct {
	*release
	reported  time.Time     // when the progress was last logged
	executing atomic.Uint64 // the entry that is executed now or next
}

// download writes a snapshot file to w, with a base and the entries from that base to the point.
func (x *export) download(
	ctx context.Context, w io.Writer, store archive.Store, timeline string, point archive.Point,
) (archive.Exported, error) {
	reader := &archive.Reader{Store: timedStore{store}, Identities: x.options.identities}
	reader.Progress = func(p archive.Progress) {
		if x.isReportDue() {
			x.options.log.Info("downloading", "objects", p.Objects, "total", p.TotalObjects, "bytes", p.Bytes)
		}
	}

	all, err := reader.Timelines(ctx, x.Group)
	if err != nil {
		return archive.Exported{}, err
	}
	t, err := archive.Select(all, timeline, point)
	if err != nil {
		return archive.Exported{}, err
	}
	return reader.Export(ctx, w, t, archive.ExportOptions{To: point, IgnoreMoves: x.options.ignoreMoves})
}

// execute executes the entries of file, and writes the resulting state to w.
func (x *export) execute(ctx context.Context, w io.Writer, file *io.SectionReader, e archive.Exported) error {
	mismatch := func(err error) error {
		return fmt.Errorf("%w: %w; use the program of %v", ErrRelease, err, e.Release)
	}

	// Without a checksum, another version could compute different rows, and nothing would notice.
	isSameVersion := e.Release.Version == x.Version && len(e.OtherVersions) == 0
	if e.Unverified > 0 && !isSameVersion {
		return mismatch(fmt.Errorf("%d entries have no checksum, and this is version %q", e.Unverified, x.Version))
	}

	x.options.log.Info("executing the log", "from", e.Base.Entry, "to", e.Last.Entry)

	// Steps executes an entry before it yields it. Record each entry's number in advance, so that
	// an error can name the entry whose handler fails or hangs.
	x.executing.Store(e.Base.Entry + 1)
	s, err := x.open(file)
	if err != nil {
		return mismatch(err)
	}
	defer s.close()

	for step, err := range s.Steps() {
		if err = cmp.Or(err, checkOutput(step)); err != nil {
			return mismatch(fmt.Errorf("entry %d: %w", x.executing.Load(), err))
		}
		if err := ctx.Err(); err != nil {
			return err
		}

		x.executing.Store(step.Entry + 1)
		if x.isReportDue() {
			x.options.log.Info("executing the log", "entry", step.Entry, "to", e.Last.Entry)
		}
	}
	return s.Save(w)
}

// isReportDue reports whether it is time to log the progress. If so, it starts the next interval.
func (x *export) isReportDue() bool {
	if time.Since(x.reported) < progressInterval {
		return false
	}
	x.reported = time.Now()
	return true
}
