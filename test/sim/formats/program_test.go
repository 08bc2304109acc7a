package formats

import (
	"bytes"
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal/archive"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	programsDir = "programs" // in the directory of a protocol
	tracesDir   = "traces/"  // in the file of a program
)

const protocolRemedy = "this build would diverge from the released ones; undo the change, or apply it only to the " +
	"entries of a new protocol (see docs/internals/storage.md)"

// If this test fails, an upgrade would quarantine replicas or change their state. Fix the change,
// and not the files.
func TestGoldenProgramsOfEveryProtocolReplayExactly(t *testing.T) {
	seen := eventSet{}
	replayed := map[string]bool{}
	for protocol := uint32(format.FirstProtocol); protocol <= wire.Protocol; protocol++ {
		for _, p := range programs {
			file := p.file(goldenDir(protocol))
			if _, err := os.Stat(file); err != nil && protocol < wire.Protocol { // the program is newer
				continue
			}
			t.Run(fmt.Sprintf("protocol%d/%s", protocol, p.name), func(t *testing.T) {
				p.check(t, protocol, loadBucket(t, file), seen)
				replayed[p.name] = true
			})
		}
	}

	if len(replayed) == len(programs) { // unless one has failed, or -run has selected some
		seen.checkComplete(t)
	}
}

var addPrograms = flag.Bool("add-programs", false, "record the programs that the newest protocol has no file for")

// To cover more of the newest protocol, add a program and run this test with -add-programs. It
// never replaces a file, because that holds what an earlier build did.
func TestEveryProgramHasAGoldenFile(t *testing.T) {
	dir := goldenDir(wire.Protocol)
	for _, p := range programs {
		_, err := os.Stat(p.file(dir))
		switch {
		case !errors.Is(err, fs.ErrNotExist):
			check(t, err)
		case *addPrograms:
			writePrograms(t, dir, []program{p})
		default:
			t.Errorf("%v; run go test -run %s -add-programs", err, t.Name())
		}
	}
}

func (p program) file(dir string) string { return filepath.Join(dir, programsDir, p.name+".zip") }

// writePrograms records programs in the directory of a protocol, and returns their events.
func writePrograms(t *testing.T, dir string, selected []program) eventSet {
	check(t, os.MkdirAll(filepath.Join(dir, programsDir), 0o755))
	seen := eventSet{}
	for _, p := range selected {
		t.Run(p.name, func(t *testing.T) {
			b := p.record(t)
			check(t, p.replay(t, b, seen, func(name, line string) error {
				file := cmp.Or(b.files[tracesDir+name], new(fstest.MapFile))
				file.Data = append(file.Data, line+"\n"...)
				b.files[tracesDir+name] = file
				return nil
			}))
			b.save(t, p.file(dir))
		})
	}
	return seen
}

// check compares a replay with the traces in b. It stops at the first difference, because a later
// entry could wait forever for a handler that has diverged.
func (p program) check(t *testing.T, protocol uint32, b *bucket, seen eventSet) {
	remaining := map[string]string{}
	for name, file := range b.files {
		if name, ok := strings.CutPrefix(name, tracesDir); ok {
			remaining[name] = string(file.Data)
		}
	}

	err := p.replay(t, b, seen, func(name, line string) error {
		want, rest, _ := strings.Cut(remaining[name], "\n")
		remaining[name] = rest
		if line != want {
			return fmt.Errorf("the trace differs\n got: %s\nwant: %s", line, want)
		}
		return nil
	})
	for name, rest := range remaining {
		if err == nil && rest != "" {
			err = fmt.Errorf("%s: the replay ended before %.80q", name, rest)
		}
	}
	if err != nil {
		t.Fatalf("protocol %d has changed: %v\n%s", protocol, err, protocolRemedy)
	}
}

// A replayer produces the traces of one program.
type replayer struct {
	program
	t      *testing.T
	bucket *bucket
	reader *archive.Reader
	seen   eventSet
	emit   func(trace, line string) error
}

// replay replays all timelines in b, and passes each line of their traces to emit.
func (p program) replay(t *testing.T, b *bucket, seen eventSet, emit func(trace, line string) error) error {
	r := replayer{program: p, t: t, bucket: b, reader: &archive.Reader{Store: b}, seen: seen, emit: emit}
	groups, err := r.reader.Groups(t.Context())
	if err != nil {
		return err
	}

	for _, group := range groups {
		timelines, err := r.reader.Timelines(t.Context(), group)
		if err != nil {
			return err
		}
		for _, timeline := range timelines {
			if err := r.replayTimeline(timeline); err != nil {
				return err
			}
		}
	}
	return nil
}

// replayTimeline replays from each base to the next, so that every checkpoint is restored too.
func (r replayer) replayTimeline(timeline archive.Timeline) error {
	if timeline.Group == calleeGroup {
		r.program = r.withTables()
	}
	dir := path.Join(timeline.Group, timeline.Name)
	if timeline.Superseded {
		return fmt.Errorf("%s: the archive has a gap", dir)
	}
	report, err := r.reader.Verify(r.t.Context(), timeline)
	if err != nil {
		return err
	}
	if err := r.describeObjects(dir, timeline, report); err != nil {
		return fmt.Errorf("%s: %w", dir, err)
	}

	points := slices.Compact(append(r.bases(dir), timeline.Last.Entry))
	for i, base := range points[:len(points)-1] {
		last := min(points[i+1], lastReachable(report, base))
		file := r.export(timeline, archive.Point{Before: base + 1}, archive.Point{Before: last + 1})
		if err := r.emitTrace(fmt.Sprint(dir, "/from-", base), file, rejectMismatch); err != nil {
			return err
		}
	}

	if len(r.edits) == 0 && !r.skips {
		return nil
	}
	from, err := time.Parse(time.RFC3339Nano, string(r.bucket.files[editedFile].Data))
	check(r.t, err)
	return r.replayVariants(dir+"/edited", r.export(timeline, archive.Point{Time: from}, archive.Point{}))
}

// lastReachable returns the last entry to which the log leads from a base. A promotion leaves a gap
// between two ranges, whereas a move only splits one.
func lastReachable(report archive.Report, base uint64) uint64 {
	last := base
	for _, r := range slices.Concat(report.ReplayRanges, report.Ranges) {
		if r.First.Entry <= last+1 {
			last = max(last, r.Last.Entry)
		}
	}
	return last
}

func (r replayer) export(timeline archive.Timeline, from, to archive.Point) []byte {
	var file bytes.Buffer
	options := archive.ExportOptions{From: from, To: to, IgnoreMoves: true}
	if _, err := r.reader.Export(r.t.Context(), &file, timeline, options); err != nil {
		r.t.Fatalf("%v; %s", err, protocolRemedy)
	}
	return file.Bytes()
}

func rejectMismatch(s tracedStep) error {
	if s.Difference != "" {
		return fmt.Errorf("a replica would be quarantined: %s", s.Difference)
	}
	return nil
}

// describeObjects traces what an operator can read from a timeline without the service.
func (r replayer) describeObjects(dir string, timeline archive.Timeline, report archive.Report) error {
	ctx := r.t.Context()
	if len(report.Problems) > 0 {
		return report.Problems[0].Err
	}
	releases, err := r.reader.Descriptors(ctx, timeline)
	if err != nil {
		return err
	}

	var entries []byte
	for e, err := range r.reader.Entries(ctx, timeline, time.Time{}, time.Time{}) {
		if err != nil {
			return err
		}
		entries = fmt.Appendln(entries, e.Entry, e.Time.UnixMicro(), int(e.Kind), e.Session, e.SeqNum, e.Method,
			e.Principal, map[string][]string(e.Metadata), int(e.Input), checksum(e.Message), e.HasChecksum)
	}
	return r.emit(dir+"/objects", fmt.Sprintf("objects=%d ranges=%d releases=%d entries=%s",
		report.Objects, len(report.Ranges), len(releases), checksum(entries)))
}

// bases returns the last entry of each base of a timeline, in ascending order.
func (r replayer) bases(dir string) (entries []uint64) {
	names, err := fs.Glob(r.bucket.files, objectsDir+dir+"/base/*")
	check(r.t, err)
	for _, name := range names {
		var number, entry uint64
		_, err := fmt.Sscanf(path.Base(name), "%d-%d-", &number, &entry)
		check(r.t, err)
		entries = append(entries, entry)
	}
	slices.Sort(entries)
	return entries
}

// replayVariants traces a snapshot file as it is, and then with each edit and each skip.
func (r replayer) replayVariants(name string, file []byte) error {
	var calls []int64
	var executions []string
	err := r.emitTrace(name, file, func(s tracedStep) error {
		if s.Request != nil {
			calls = append(calls, s.Time.UnixMicro())
		}
		if r.skips {
			executions = append(executions, s.state.Executions...)
		}
		return rejectMismatch(s)
	})
	if err != nil {
		return err
	}

	variants := map[string]func(*pb.SnapshotHeader, *pb.CheckpointHeader){}
	for suffix, change := range r.edits {
		variants[suffix] = func(_ *pb.SnapshotHeader, h *pb.CheckpointHeader) { change(h, calls) }
	}
	for _, id := range executions {
		variants["skip-"+id] = func(h *pb.SnapshotHeader, _ *pb.CheckpointHeader) { h.Skipped = []string{id} }
	}
	for _, suffix := range slices.Sorted(maps.Keys(variants)) {
		edited := rewrite(r.t, file, variants[suffix])
		if err := r.emitTrace(name+"-"+suffix, edited, func(tracedStep) error { return nil }); err != nil {
			return err
		}
	}
	return nil
}

func (r replayer) emitTrace(name string, file []byte, visit func(tracedStep) error) error {
	err := r.trace(r.t, file, func(s tracedStep) error {
		r.seen.add(s)
		if err := errors.Join(r.emit(name, s.line), visit(s)); err != nil {
			return fmt.Errorf("entry %d: %w\nrequest: %.1000s\nerror: %s\nwrites: %.1000s",
				s.Entry, err, fmt.Sprint(s.Request), fmt.Sprint(s.Err), fmt.Sprint(s.Writes))
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}
