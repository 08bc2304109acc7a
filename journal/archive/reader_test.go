package archive

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"filippo.io/age"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestVerifyNamesEachDamagedOrMissingObject(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1, WithBaseInterval(time.Second))
		w.add(9, 5*time.Second)
		timeline := w.timelines(1)[0]
		bases, segments := w.objects(timeline)
		if len(bases) != 2 {
			t.Fatalf("the bases are %v", bases)
		}
		calls := w.calls(timeline)

		expectProblem := func(name string, want error) {
			t.Helper()
			report, err := w.reader.Verify(t.Context(), w.timelines(1)[0])
			check(t, err)
			if p := report.Problems; len(p) != 1 || p[0].Object != name || !errors.Is(p[0].Err, want) {
				t.Errorf("%s: got %v, want %v", name, p, want)
			}

			for k := range timeline.Last.Entry + 1 {
				_, err := w.reader.Export(t.Context(), io.Discard, timeline, ExportOptions{To: Point{Before: k + 1}})
				has := func(r Range) bool { return r.First.Entry <= k && k <= r.Last.Entry }
				if slices.ContainsFunc(report.Ranges, has) != (err == nil) {
					t.Errorf("%s: %v: ranges %v, but the export of %d: %v", name, want, report.Ranges, k, err)
				}
			}
		}
		for key, data := range w.bucket.objects.Range {
			name := key.(string)
			w.bucket.flip(name)
			expectProblem(name, ErrDamaged)

			w.bucket.objects.Delete(name)
			if name != segments[0].name && name != segments[len(segments)-1].name { // empty, and unreferenced
				expectProblem(name, ErrMissing)
			}
			w.bucket.objects.Store(name, data)
		}

		w.bucket.flip(bases[1].name)
		w.restore(timeline, Point{}, w.count)

		// Neither a time nor a listing may skip a hole.
		hole := segments[slices.IndexFunc(segments, func(s segment) bool { return s.last.entry == calls[2].Entry })]
		w.bucket.objects.Delete(hole.name)
		w.refuseExport(timeline, Point{Time: calls[2].Time}, ErrMissing)
		w.refuseExport(timeline, Point{Time: calls[2].Time.Add(-time.Second)}, ErrMissing)
		var errs []error
		for _, err := range w.reader.Entries(t.Context(), timeline, calls[2].Time, calls[3].Time) {
			errs = append(errs, err)
		}
		if len(errs) != 2 || !errors.Is(errs[0], ErrMissing) || errs[1] != nil {
			t.Errorf("the entries around the hole have the errors %v", errs)
		}

		w.bucket.inject(func(_ context.Context, op, _ string) error {
			if op == "get" {
				return errUnavailable
			}
			return nil
		})
		if _, err := w.reader.Verify(t.Context(), timeline); !errors.Is(err, errUnavailable) {
			t.Errorf("a failing store: %v", err)
		}
	})
}

func TestExportAndVerifyRefuseATimelineWithoutItsEnd(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.add(3, 5*time.Second)
		listed := w.timelines(1)[0]
		named, err := NamedTimeline(listed.Group, listed.Name)
		check(t, err)

		exported, err := w.reader.Export(t.Context(), io.Discard, named, ExportOptions{})
		if !errors.Is(err, errUnlisted) {
			t.Errorf("Export ends at entry %d of %d, with the error %v", exported.Last.Entry, listed.Last.Entry, err)
		}
		if _, err := w.reader.Verify(t.Context(), named); !errors.Is(err, errUnlisted) {
			t.Errorf("Verify returned %v, want %v", err, errUnlisted)
		}
	})
}

func TestRetentionKeepsPeriodWithoutPrivateKey(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		key, err := age.GenerateX25519Identity() //nolint:staticcheck // many operators have such keys
		check(t, err)
		time.Sleep(58 * time.Minute) // the log spans two hours
		w := newWorld(t, 1, WithBaseInterval(time.Second), WithRetention(time.Minute), WithRecipients(key.Recipient()))
		var deletes atomic.Int64
		w.bucket.inject(func(_ context.Context, op, _ string) error {
			if op == "delete" && deletes.Add(1)%4 == 0 {
				return errUnavailable
			}
			return nil
		})
		w.add(32, 5*time.Second)
		time.Sleep(5 * time.Minute)

		timeline := w.timelines(1)[0]
		w.refuseExport(timeline, Point{}, ErrEncrypted)
		for name, data := range w.bucket.objects.Range {
			if bytes.Contains(data.([]byte), []byte("confidential")) {
				t.Errorf("%s reveals a request", name)
			}
		}

		w.reader.Identities = []age.Identity{key}
		first := w.verify(timeline, 1).Ranges[0].First
		if kept := timeline.Last.Time.Sub(timeline.First.Time); kept > 110*time.Second {
			t.Errorf("the timeline spans %v", kept)
		}
		w.restore(timeline, Point{Time: timeline.Last.Time.Add(-time.Minute)}, w.count-12)
		w.restore(timeline, Point{}, w.count)
		w.refuseExport(timeline, Point{Before: first.Entry}, ErrNotArchived)
	})
}

func TestRetentionKeepsPredecessorOfDamagedBase(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1, WithBaseInterval(time.Second), WithRetention(10*time.Second))
		w.bucket.inject(func(_ context.Context, op, name string) error {
			if op == "stored" && strings.Contains(name, baseDir+"2-") {
				w.bucket.flip(name)
			}
			return nil
		})
		w.add(11, 5*time.Second)
		if s := w.status(); !strings.Contains(s.Error, ErrDamaged.Error()) {
			t.Errorf("the status is %+v", s)
		}
		w.restore(w.timelines(1)[0], Point{}, w.count)
	})
}

func TestRetentionKeepsLogOfEveryRemainingBase(t *testing.T) {
	t.Parallel()
	all := []base{
		{number: 1, at: position{10, 10}, uploaded: 10},
		{number: 2, at: position{50, 50}, uploaded: 55},
		{number: 3, at: position{40, 40}, uploaded: 70}, // the older checkpoint of a new release
	}
	if _, ok := expire(all, position{}, 9); ok {
		t.Error("objects expire before the first base")
	}
	if e, _ := expire(all, position{}, 60); e.oldest != all[1] || len(e.bases) != 1 || e.cutoff.entry != 40 {
		t.Errorf("got %+v", e)
	}
	if e, _ := expire(all, position{45, 45}, 80); e.oldest != all[1] || e.cutoff.entry != 50 {
		t.Errorf("a base without its log replaces another: %+v", e)
	}
}

func TestEntriesDescribeStreams(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1)
		stream, err := w.client.PingStream(t.Context())
		check(t, err)
		want := &testpb.PingStreamRequest{Value: "hello"}
		check(t, stream.Send(want))
		if _, err := stream.Recv(); !errors.Is(err, io.EOF) {
			t.Fatal(err)
		}
		time.Sleep(2 * time.Second)

		timeline := w.timelines(1)[0]
		got := new(testpb.PingStreamRequest)
		for e, err := range w.reader.Entries(t.Context(), timeline, time.Time{}, time.Time{}) {
			check(t, err)
			if e.Method == pingMethod+"Stream" && e.Input == pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE {
				check(t, proto.Unmarshal(e.Message, got))
			}
		}
		if !proto.Equal(got, want) {
			t.Errorf("got the message %v", got)
		}

		all, err := w.reader.Descriptors(t.Context(), timeline)
		check(t, err)
		files, err := protodesc.NewFiles(all[0].Files)
		check(t, err)
		_, err = files.FindDescriptorByName(proto.MessageName(want))
		check(t, err)
	})
}

func TestSelectNeverGuesses(t *testing.T) {
	t.Parallel()
	at := func(k uint64) Position { return position{k, int64(k)}.public() }
	all := []Timeline{
		{Name: "old", First: at(1), Last: at(10), Superseded: true},
		{Name: "live", First: at(20), Last: at(30)},
		{Name: "drill", First: at(25), Last: at(40)},
	}
	for _, c := range []struct {
		name  string
		point Point
		want  string
		err   error
	}{
		{"", Point{Before: 11}, "old", nil},
		{"", Point{Before: 12}, "", ErrNotArchived},
		{"", Point{Time: at(15).Time}, "", ErrNotArchived},
		{"", Point{Time: at(22).Time}, "live", nil},
		{"", Point{Time: at(35).Time}, "", ErrAmbiguous},
		{"", Point{}, "", ErrAmbiguous},
		{"old", Point{}, "old", nil},
		{"typo", Point{}, "", ErrNotArchived},
	} {
		if got, err := Select(all, c.name, c.point); got.Name != c.want || !errors.Is(err, c.err) {
			t.Errorf("%+v: got %q, %v", c, got.Name, err)
		}
	}
}

func TestChainOmitsDuplicatesAndDiscardedBranch(t *testing.T) {
	t.Parallel()
	all := []segment{
		{after: position{0, 0}, last: position{5, 5}},
		{after: position{5, 5}, last: position{7, 7}},
		{after: position{5, 5}, last: position{8, 8}},   // a backup's flush
		{after: position{8, 8}, last: position{12, 12}}, // discarded by a rollback to entry 7
		{after: position{7, 7}, last: position{8, 20}},
		{after: position{8, 20}, last: position{9, 21}},
	}
	if got := chain(all); !slices.Equal(got, []segment{all[0], all[1], all[4], all[5]}) {
		t.Errorf("got %v", got)
	}
}

func TestPointBeforeMoveIsRefused(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.add(2, 2*time.Second)
		w.kill(0)

		// Log a move, as the primary of a shard would.
		u := w.journals[0].uploader.Load()
		<-u.stopped
		head := u.timeline.head.last
		update := &pb.ShardUpdate{Slots: []*pb.Slot{{}}}
		command, err := proto.Marshal(&pb.Command{Kind: &pb.Command_Shard{Shard: update}})
		check(t, err)
		move := logEntry{message: &pb.LoggedMessage{Message: command}}
		move.Kind = orderstate.Command
		move.OrderNum = orderstate.OrderNum(head.entry + 1)
		move.Time = head.time + 1
		check(t, u.putSegment(t.Context(), u.timeline, u.buildSegment([]logEntry{move})))

		timeline := w.timelines(1)[0]
		before := Point{Before: head.entry + 1}
		w.refuseExport(timeline, before, ErrSlotsMoved)
		_, err = w.reader.Export(t.Context(), io.Discard, timeline, ExportOptions{To: before, IgnoreMoves: true})
		check(t, err)
	})
}

func TestVerifyWarnsOfSupersededTimelineWithoutBase(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1, WithBuffer(8<<10))
		w.bucket.inject(refuseBases)
		w.add(2, 2*time.Second)
		report, err := w.reader.Verify(t.Context(), w.timelines(1)[0])
		check(t, err)
		if len(report.Problems) != 1 {
			t.Errorf("the current timeline has no base, but the report is %+v", report)
		}

		w.bucket.inject(refuse)
		w.add(100, 10*time.Millisecond)
		w.bucket.inject(nil)
		time.Sleep(30 * time.Second)
		report, err = w.reader.Verify(t.Context(), w.timelines(2)[0])
		check(t, err)
		if len(report.Problems) != 0 || len(report.Warnings) != 1 {
			t.Errorf("the report of the superseded timeline is %+v", report)
		}
	})
}

// A replaced group or a test restore must not supply a time that the live group lacks.
func TestSelectDoesNotFallBackToAnotherGroup(t *testing.T) {
	t.Parallel()
	at := func(k uint64) Position { return position{k, int64(k)}.public() }
	all := []Timeline{
		{Name: "other", GroupID: 1, Created: at(1).Time, First: at(1), Last: at(15)},
		{Name: "live1", GroupID: 2, Created: at(10).Time, First: at(20), Last: at(30), Superseded: true},
		{Name: "live2", GroupID: 2, Created: at(40).Time, First: at(40), Last: at(50)},
	}
	for _, c := range []struct {
		what string
		all  []Timeline
		name string
		time uint64
		err  error
	}{
		{"expired, while the other group ran", all, "", 12, ErrAmbiguous},
		{"expired", all, "", 18, ErrAmbiguous},
		{"in a gap", all, "", 35, ErrAmbiguous},
		{"in a deleted timeline", []Timeline{all[0], all[2]}, "", 25, ErrAmbiguous},
		{"before the live group", all, "", 5, nil},
		{"in a named timeline", all, "other", 35, nil},
		{"of an idle group", all[1:], "", 60, nil},
	} {
		if got, err := Select(c.all, c.name, Point{Time: at(c.time).Time}); !errors.Is(err, c.err) {
			t.Errorf("a time %s: got %q and %v, want %v", c.what, got.Name, err, c.err)
		}
	}
}

func TestRepeatedStartIsNoTimeline(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.add(2, 5*time.Second)
		timeline := w.timelines(1)[0]

		abandoned := timelineID{created: timeline.Created.Add(-time.Second), group: timeline.GroupID, number: 1}
		dir := newTimelineDir(w.reader.Store, timeline.Group, abandoned.String())
		name := unique(dir.path+segment{}.stem(), "")
		check(t, w.bucket.Put(t.Context(), name, strings.NewReader(""), 0))

		if got := w.timelines(1)[0]; got.Name != timeline.Name || got.Superseded {
			t.Errorf("got the timeline %+v, want %+v", got, timeline)
		}
	})
}
