package archive

import (
	"context"
	"errors"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

func inFakeTime(t *testing.T, f func(*testing.T)) {
	t.Parallel()
	synctest.Test(t, f)
}

func TestEveryPointRestores(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 3)
		w.add(8, 300*time.Millisecond)
		time.Sleep(2 * time.Second)

		timeline := w.timelines(1)[0]
		if report := w.verify(timeline, 1); report.Unverified != 0 {
			t.Errorf("%d requests have no checksum", report.Unverified)
		}
		want := journal.ArchiveStatus{Timeline: timeline.Name, Uploaded: timeline.Last.Entry, Bases: 1}
		if s := w.status(); s != want {
			t.Errorf("the status is %+v", s)
		}

		calls := w.calls(timeline)
		for count := range w.count {
			w.restore(timeline, Point{Before: calls[count].Entry}, count)
			w.restore(timeline, Point{Time: calls[count].Time}, count+1)
		}
		w.restore(timeline, Point{Before: 1}, 0)
		w.restore(timeline, Point{}, w.count)
		w.restore(timeline, Point{Time: time.Now()}, w.count)
		w.refuseExport(timeline, Point{Before: timeline.Last.Entry + 2}, ErrNotArchived)

		before := w.bucket.requests.Load()
		time.Sleep(40 * time.Second)
		if n := w.bucket.requests.Load() - before; n != 0 {
			t.Errorf("an idle group sent %d requests", n)
		}
	})
}

func TestFailoversLeaveNoGap(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 3, WithBaseInterval(10*time.Second))
		w.add(2, time.Second)
		w.bucket.inject(flaky)
		for round := range 12 {
			w.add(20, 150*time.Millisecond+rand.N(100*time.Millisecond))
			i := w.Primary()
			if round%3 == 0 {
				w.stop(i)
			} else {
				w.kill(i)
			}
			w.add(2, 0)
			w.Start(i)
			w.AwaitInSync(3)
		}
		w.bucket.inject(nil)
		time.Sleep(3 * time.Second)

		timeline := w.timelines(1)[0]
		w.verify(timeline, 1)
		calls := w.calls(timeline)
		for count := int32(0); count < w.count; count += 23 {
			w.restore(timeline, Point{Before: calls[count].Entry}, count)
		}
		w.restore(timeline, Point{}, w.count)
	})
}

func TestBackupUploadsEntriesThatNewPrimaryLacks(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 3)
		w.add(3, time.Second)
		w.bucket.inject(refuse)
		w.add(3, time.Second)

		w.kill(2)
		w.disks[2] = fakedisk.NewUnlimited(journal.Sync, time.Millisecond)
		w.Start(2)
		w.AwaitInSync(3)
		check(t, w.Replica(0).Handover(t.Context(), w.Replica(2).Status().Name))
		w.kill(0)
		w.add(15, time.Second)
		w.bucket.inject(nil)
		w.add(15, time.Second)

		time.Sleep(time.Second)
		w.restore(w.timelines(1)[0], Point{}, w.count)
	})
}

func TestRestartContinuesTimeline(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1)
		for _, end := range []func(int){w.kill, w.stop} {
			w.add(2, time.Second)
			w.add(3, 0)
			end(0)
			w.Start(0)
			check(t, w.Replica(0).Ready(t.Context()))
			time.Sleep(100 * time.Millisecond) // the client sees the registration
		}
		w.add(2, time.Second)
		w.add(3, 0)
		w.stop(0)
		w.restore(w.timelines(1)[0], Point{}, w.count)
	})
}

func TestHungStoreDelaysNoCall(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.add(2, 2*time.Second)
		w.bucket.inject(hang)
		began := time.Now()
		w.add(40, time.Second)
		if took := time.Since(began); took > 41*time.Second {
			t.Errorf("the calls took %v", took)
		}
		if s := w.status(); s.Lag.Round(time.Second) != 40*time.Second || s.Error == "" {
			t.Errorf("during the outage the status is %+v", s)
		}

		w.bucket.inject(nil)
		time.Sleep(requestTimeout + time.Second)
		if s := w.status(); s.Lag != 0 || s.Error != "" || s.Gaps != 0 {
			t.Errorf("after the outage the status is %+v", s)
		}
		w.restore(w.timelines(1)[0], Point{}, w.count)

		w.bucket.inject(hang)
		w.add(1, 0)
		began = time.Now()
		w.stop(0)
		if took := time.Since(began); took > closeTimeout+time.Second {
			t.Errorf("stopping took %v", took)
		}
	})
}

func TestOverflowIsReportedAsGap(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		const limit = 8 << 10
		w := newWorld(t, 1, WithBuffer(limit))
		w.add(2, 2*time.Second)
		w.bucket.inject(refuse)
		w.add(50, 100*time.Millisecond)
		lost := Point{Time: time.Now()}
		w.add(50, 100*time.Millisecond)

		b := w.journals[0].buffer.Load()
		b.mu.Lock()
		if b.size > limit+b.newestSize {
			t.Errorf("the buffer holds %d bytes", b.size)
		}
		b.mu.Unlock()

		w.bucket.inject(nil)
		w.add(25, 2*time.Second)
		if s := w.status(); s.Gaps != 1 || s.LastGap == "" || s.Error != "" {
			t.Errorf("the status is %+v", s)
		}

		all := w.timelines(2)
		if _, err := Select(all, "", lost); !errors.Is(err, ErrNotArchived) {
			t.Errorf("a time in the gap: %v", err)
		}
		w.refuseExport(all[0], lost, ErrNotArchived)
		latest, err := Select(all, "", Point{})
		check(t, err)
		w.verify(latest, 1)
		w.restore(latest, Point{}, w.count)
		w.restore(all[0], Point{Before: w.calls(all[0])[1].Entry}, 1)
	})
}

func TestEntriesDoNotWaitForBase(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.bucket.inject(func(ctx context.Context, op, name string) error {
			if op == "put" && strings.Contains(name, baseDir) {
				return hang(ctx, op, name)
			}
			return nil
		})
		w.add(3, 2*time.Second)
		if n := len(w.calls(w.timelines(1)[0])); n != 3 || w.status().Bases != 0 {
			t.Errorf("%d calls are uploaded, and the status is %+v", n, w.status())
		}

		// Nothing can be restored yet, although no upload has failed.
		if s := w.status(); s.Lag < 4*time.Second || s.Error != "" {
			t.Errorf("during the upload of the first base the status is %+v", s)
		}

		// The upload must release the old checkpoint, and the lag must keep growing.
		w.disks[0].Fill(true)
		time.Sleep(4 * time.Second)
		if s := w.status(); !strings.Contains(s.Error, errDiskFull.Error()) || s.Lag < 8*time.Second {
			t.Errorf("with a full disk the status is %+v", s)
		}

		w.disks[0].Fill(false)
		w.bucket.inject(nil)
		time.Sleep(stallTimeout + 5*time.Second)
		if s := w.status(); s.Lag != 0 {
			t.Errorf("with a base the status is %+v", s)
		}
		w.restore(w.timelines(1)[0], Point{}, w.count)
	})
}

func TestEachPointNeedsOneRelease(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 3)
		for _, i := range []int{2, 1, 0} {
			w.add(3, 700*time.Millisecond)
			w.stop(i)
			w.StartRelease(i, release("2"))
			w.AwaitInSync(3)
		}
		w.add(3, 2*time.Second)

		timeline := w.timelines(1)[0]
		if releases := w.verify(timeline, 1).Ranges[0].Releases; len(releases) != 2 {
			t.Errorf("the releases are %v", releases)
		}
		for count, e := range w.calls(timeline) {
			got := w.restore(timeline, Point{Before: e.Entry + 1}, count+1).Release
			if isNew := count >= 9; got != e.Release || isNew != (got.Version == "2") {
				t.Errorf("call %d of %v needs %v", count, e.Release, got)
			}
		}
	})
}

func TestFullDiskCancelsBaseWhileSegmentHangs(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1)
		started := make(chan context.Context, 1)
		w.bucket.inject(func(ctx context.Context, op, name string) error {
			if op == "put" && strings.Contains(name, baseDir) {
				w.bucket.inject(hang)
				started <- ctx
				return hang(ctx, op, name)
			}
			return nil
		})
		upload := <-started
		w.add(1, 2*time.Second)

		w.disks[0].Fill(true)
		time.Sleep(4 * time.Second)
		if err := context.Cause(upload); !errors.Is(err, errDiskFull) {
			t.Errorf("the upload still holds the replaced checkpoint: %v", err)
		}
	})
}

func TestPassiveBackupContinuesTimeline(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 3, WithBaseInterval(5*time.Second))
		for i, standby := range []replica.Standby{replica.Warm, replica.Cold, replica.Cold} {
			passive := release("1")
			passive.Options = append(passive.Options, replica.WithPassive(standby))
			w.stop(i)
			w.StartRelease(i, passive)
			w.AwaitInSync(3)
		}

		// The backups replace their logs with snapshots while the entries cannot be uploaded.
		for range 2 {
			w.add(3, time.Second)
			w.bucket.inject(refuse)
			w.add(12, time.Second)
			i := w.Primary()
			w.kill(i)
			w.bucket.inject(nil)
			w.add(3, time.Second)
			w.Start(i)
			w.AwaitInSync(3)
		}
		time.Sleep(2 * time.Second)

		timeline := w.timelines(1)[0]
		w.verify(timeline, 1)
		calls := w.calls(timeline)
		for count := int32(0); count < w.count; count += 7 {
			w.restore(timeline, Point{Before: calls[count].Entry}, count)
		}
		w.restore(timeline, Point{}, w.count)
	})
}
