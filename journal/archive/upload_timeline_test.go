package archive

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// isStart reports whether a request has stored the empty segment that starts a timeline.
func isStart(op, name string) bool {
	s, ok := parseSegment(name)
	return op == "stored" && ok && s.after == s.last
}

// newWorldWithoutTimeline returns a group of three that has not reached its bucket yet.
func newWorldWithoutTimeline(t *testing.T) *world {
	b := new(bucket)
	b.inject(refuse)
	w := newWorldWith(t, b, 3, frequentAudits)
	w.add(3, time.Second)
	return w
}

// delayStarts makes each of the next n uploads of a start wait until its channel is closed. It then
// takes effect, even if the uploader has crashed.
func (w *world) delayStarts(n int) []chan struct{} {
	arrivals := make([]chan struct{}, n)
	for i := range arrivals {
		arrivals[i] = make(chan struct{})
	}

	var starts atomic.Int32
	w.bucket.inject(func(ctx context.Context, op, name string) error {
		if !isStart(op, name) {
			return nil
		}
		i := int(starts.Add(1)) - 1
		if i >= n {
			return nil
		}

		data, _ := w.bucket.objects.LoadAndDelete(name)
		stored := make(chan struct{})
		go func() {
			<-arrivals[i]
			w.bucket.objects.Store(name, data)
			close(stored)
		}()

		select {
		case <-stored:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	})
	time.Sleep(2 * time.Second)
	return arrivals
}

// delayPuts returns a fault that delays each upload, so that two primaries act on their listings
// before either start arrives. An upload ends with its context: one that slept through the end of
// the test would outlive the fake clock.
func delayPuts(delay time.Duration) func(ctx context.Context, op, name string) error {
	return func(ctx context.Context, op, _ string) error {
		if op != "put" {
			return nil
		}

		select {
		case <-time.After(delay):
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// expectOneHistory checks that neither the status nor a restore shows a trace of a second timeline.
func (w *world) expectOneHistory() {
	w.t.Helper()
	w.add(3, time.Second)
	time.Sleep(repairTime)

	if s := w.status(); s.Error != "" || s.FailedAudits != 0 || s.Gaps != 0 {
		w.t.Errorf("the status is %+v", s)
	}
	timeline, err := Select(w.timelines(1), "", Point{})
	check(w.t, err)
	w.verify(timeline, 1)
	w.restore(timeline, Point{}, w.count)
}

// The first start arrives after the successor's listing, and before the successor's own start.
func TestFailoverDuringSlowStartLeavesOneTimeline(t *testing.T) {
	t.Parallel()
	for name, failOver := range map[string]func(*world){
		"handover": (*world).handOver,
		"stop":     func(w *world) { w.stop(w.Primary()) },
	} {
		t.Run(name, func(t *testing.T) {
			inFakeTime(t, func(t *testing.T) {
				w := newWorldWithoutTimeline(t)
				arrivals := w.delayStarts(2)
				failOver(w)
				for _, arrival := range arrivals {
					w.add(2, time.Second)
					close(arrival)
				}
				w.expectOneHistory()
			})
		})
	}
}

// A primary has continued one start, and then the start of a later epoch arrives.
func TestLateStartSupersedesNothing(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 3, frequentAudits)
		w.add(2, 2*time.Second)
		timeline := w.timelines(1)[0]

		id, _ := parseTimeline(timeline.Name + "/")
		id.epoch++
		dir := newTimelineDir(w.bucket, timeline.Group, id.String())
		check(t, w.bucket.Put(t.Context(), unique(dir.path+segment{}.stem(), ""), strings.NewReader(""), 0))
		w.expectOneHistory()

		w.kill(w.Primary())
		w.expectOneHistory()
	})
}

// The listing of the first primary returns after it has been deposed.
func TestDeposedPrimaryStartsNoTimeline(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorldWithoutTimeline(t)
		answered := make(chan struct{})
		w.bucket.inject(func(context.Context, string, string) error {
			<-answered
			return nil
		})
		time.Sleep(2 * time.Second)

		w.handOver()
		w.add(2, time.Second)
		w.bucket.inject(delayPuts(time.Millisecond))
		close(answered)
		w.expectOneHistory()
		w.expectOneDirectory()
	})
}

// shortInterval lets an uploader take several steps within the primary's lease.
const shortInterval = 100 * time.Millisecond

// Seed 9700456 of the simulation found this case.
func TestDeposedPrimaryWithLeaseStartsNoTimeline(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		b := new(bucket)
		b.inject(refuse)
		w := newWorldWith(t, b, 3, frequentAudits, WithInterval(shortInterval))
		w.add(3, time.Second)

		deposed := w.deposeSilently()
		b.inject(delayPuts(2 * shortInterval))
		w.add(3, time.Second)

		w.kill(deposed)
		w.expectOneHistory()
		w.expectOneDirectory()
	})
}

func TestDeposedPrimaryWithLeaseDoesNotBlameItsSuccessor(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 3, WithInterval(shortInterval), WithAuditInterval(shortInterval))
		w.add(3, time.Second)

		deposed := w.deposeSilently()
		w.add(3, time.Second)
		if s := w.journals[deposed].ArchiveStatus(); s.FailedAudits != 0 {
			t.Errorf("the deposed primary reports: %s", s.LastFailedAudit)
		}

		w.kill(deposed)
		w.expectOneHistory()
		w.expectOneDirectory()
	})
}

// The group cannot evict its only backup, so only etcd can verify the primary.
func TestPrimaryBelowTheFloorStartsATimeline(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		b := new(bucket)
		b.inject(refuse)
		w := newWorldWith(t, b, 2)
		w.add(3, time.Second)

		w.kill(1 - w.Primary())
		b.inject(nil)
		time.Sleep(repairTime)
		w.restore(w.timelines(1)[0], Point{}, w.count)
	})
}

// deposeSilently cuts the primary off from everything but the bucket, and returns its index once a
// successor serves. The other hosts see refused connections, so they do not wait for its lease.
func (w *world) deposeSilently() int {
	w.t.Helper()
	primary := w.Primary()
	name := w.Replica(primary).Status().Name
	w.Link(primary).Partition()
	for _, host := range []string{"client", "replica0", "replica1", "replica2"} {
		w.Network().Refuse(simnet.Link{From: host, To: name})
		w.Network().Refuse(simnet.Link{From: name, To: host})
	}

	w.add(1, 0)
	return primary
}

func (w *world) handOver() {
	w.t.Helper()
	successor := w.Replica((w.Primary() + 1) % 3)
	check(w.t, w.Replica(w.Primary()).Handover(w.t.Context(), successor.Status().Name))
}

// The first start arrives while the store delays its answer to the successor's listing.
func TestSlowListingIsRepeatedBeforeTheFirstStart(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorldWithoutTimeline(t)
		arrival := w.delayStarts(1)[0]
		w.bucket.inject(func(context.Context, string, string) error {
			time.Sleep(3 * time.Second)
			return nil
		})
		w.kill(w.Primary())
		w.add(1, 1500*time.Millisecond)

		close(arrival)
		w.bucket.inject(nil)
		time.Sleep(3 * time.Second)
		w.expectOneHistory()
		w.expectOneDirectory()
	})
}

// expectOneDirectory checks that the bucket does not even have a leftover.
func (w *world) expectOneDirectory() {
	w.t.Helper()
	names, err := w.reader.TimelineNames(w.t.Context(), w.Group())
	if err != nil || len(names) != 1 {
		w.t.Errorf("got the directories %q, %v; want one", names, err)
	}
}
