package understudytest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"log/slog"
	"os"
	"testing"

	"github.com/understudy-rpc/understudy/internal/replay"
)

// ReplayFile executes the log in a snapshot file that was exported from an archive, and yields one
// [Step] for each entry, after executing it:
//
//	for step := range understudytest.ReplayFile(t, "incident.snap", register, understudytest.Tables(tables...)) {
//		t.Log(step)
//	}
//
// Each loop starts a new instance of the service from the file's checkpoint, and runs one handler
// at a time. There is no group and no timeout, so a debugger may pause anywhere, and no synctest
// bubble is needed. understudy.Now and understudy.Rand repeat their original values.
//
// Nothing is performed again. Side effects, nested calls, primary-only handlers and migrations
// take their results from the log. Outbox calls are not sent, and a timer fires only where the log
// has fired it. A task's function run is not called, and done receives the logged result. If the
// file lacks the result of a side effect or nested call, its handler waits until the loop ends, and
// then receives an error. A call that an operator has skipped is skipped. Reads are not in the log.
//
// A handler that calls another service still needs a connection, although nothing is sent on it.
// For a group, use [Cluster.Dial] of a cluster with that [Name] and no replicas. For a plain gRPC
// server, dial an unused address with interceptor.ExternalDialOptions.
//
// An ordinary handler does not run either. Its step has the request, the reply and the writes of
// the original run, whatever the handler would compute now.
//
// The first entry whose reply, status code, stream messages or rows differ from the original ones
// fails the test, unless [ExpectDifference] names it. The loop continues. ReplayFile also logs how
// many entries were [Step.Unverified]. It ends the test if the file is damaged or has no entries,
// or if the service's declarations conflict with the file's. It accepts any replica.WithVersion.
//
// Of opts, [Tables], [Stateless], [LogReplay], [ReplicaOptions] and [Logger] apply. Range over the
// result in the test's goroutine; a test that never does so fails.
func ReplayFile[R Register](t testing.TB, path string, register R, opts ...Option) iter.Seq[Step] {
	t.Helper()
	c := &Cluster{t: t, unversioned: releaseOf(register), log: slog.New(slog.DiscardHandler)}
	for _, o := range opts {
		o(c)
	}

	// Without this check, a test that forgets the loop would pass with any release.
	hasRun := false
	t.Cleanup(func() {
		if !hasRun {
			t.Errorf("replay %s: nothing was executed; range over the result of ReplayFile", path)
		}
	})

	return func(yield func(Step) bool) {
		t.Helper()
		hasRun = true
		if err := c.replayFile(path, yield); err != nil {
			t.Fatalf("replay %s: %v", path, err)
		}
	}
}

// ExpectDifference makes [ReplayFile] require that the given entry is the first one whose output
// differs from the original. Use it to test the correction of a handler. Later entries may differ
// too, because they run on another state.
func ExpectDifference(entry uint64) Option { return func(c *Cluster) { c.expectedDifference = entry } }

var errNoEntries = errors.New("the file has a state, but no entries; export a range from the group's archive")

// replayFile executes the file at path until yield returns false.
func (c *Cluster) replayFile(path string, yield func(Step) bool) error {
	c.t.Helper()
	source, err := os.Open(path)
	if err != nil {
		return err
	}
	defer source.Close()
	info, err := source.Stat()
	if err != nil {
		return err
	}

	hooks := new(replay.Hooks)
	r, server := c.newOfflineReplica(hooks)
	defer server.Stop()
	file, err := hooks.OpenFile(server, io.NewSectionReader(source, 0, info.Size()))
	if err != nil {
		return err
	}
	defer file.Close()

	report := replayReport{t: c.t, path: path, expected: c.expectedDifference}
	for executed, err := range file.Steps() {
		if err != nil {
			return err
		}
		step := newStep(r.ReadContext(context.Background()), executed)
		report.add(step)
		if !yield(step) {
			break
		}
	}
	return report.finish()
}

// replayReport reports the differences and the unverified entries of one loop.
type replayReport struct {
	t        testing.TB
	path     string
	expected uint64 // see ExpectDifference

	// Each of these is an entry, or 0.
	first, last     uint64
	firstDifference uint64
	firstUnverified uint64

	unverified int
}

func (r *replayReport) add(s Step) {
	r.t.Helper()
	r.first = cmp.Or(r.first, s.Entry)
	r.last = s.Entry

	if s.Unverified {
		r.unverified++
		r.firstUnverified = cmp.Or(r.firstUnverified, s.Entry)
	}

	if s.Difference != "" && r.firstDifference == 0 {
		r.firstDifference = s.Entry
		if s.Entry != r.expected {
			r.t.Errorf("replay %s: entry %d is the first that differs from the original execution:\n%v",
				r.path, s.Entry, s)
		}
	}
}

func (r *replayReport) finish() error {
	r.t.Helper()
	if r.first == 0 {
		return errNoEntries
	}

	summary := fmt.Sprintf("replay %s: executed entries %d to %d", r.path, r.first, r.last)
	if r.unverified > 0 {
		summary += fmt.Sprintf("; %d are unverified, because the file lacks their checksums (first: entry %d)",
			r.unverified, r.firstUnverified)
	}
	r.t.Logf("%s", summary)

	if r.expected != 0 && r.firstDifference == 0 {
		r.t.Errorf("replay %s: found no difference, but expected one at entry %d", r.path, r.expected)
	}
	return nil
}
