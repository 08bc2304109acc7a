package timers

import (
	"testing"
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const second = int64(time.Second / time.Microsecond)

func TestExtensionEndsOneGracePeriodAfterTheOutage(t *testing.T) {
	const due = 100 * second
	for _, c := range []struct {
		name                 string
		termMs, extensions   uint32
		outageEnd, now, want int64
	}{
		{"overdue", 5000, 0, 200 * second, 200 * second, 205 * second},
		{"due soon after the outage", 5000, 0, 99 * second, due, 104 * second},
		{"set just before the end", 5000, 0, 95*second + 1, due, due + 1},
		{"set at the end", 5000, 0, 95 * second, due, 0},
		{"late, but the grace period is over", 5000, 0, 99 * second, 104 * second, 0},
		{"short", 100, 0, due, due, due + minGracePeriod.Microseconds()},
		{"short, and set after the outage", 100, 0, due - second/2, due, 0},
		{"set in the past", 0, 0, 200 * second, 200 * second, 0},
		{"extended after the same outage", 5000, 1, 95 * second, due, 0},
		{"last extension", 5000, maxExtensions - 1, due, due, 105 * second},
		{"no extension is left", 5000, maxExtensions, due, due, 0},
		{"the time has stepped back", 5000, 0, 900 * second, due, 105 * second},
	} {
		lease := &pb.Timer{DueUs: due, TermMs: c.termMs, Extensions: c.extensions}
		if got := Extension(lease, c.outageEnd, c.now); got != c.want {
			t.Errorf("%s: got %d, want %d", c.name, got, c.want)
		}
	}
}

func TestOutagesIncludeStallsAndMissingSamples(t *testing.T) {
	o := NewOutages(0, 2*time.Second)
	for _, c := range []struct {
		name      string
		afterIdle bool
		sample    Sample
		wantEnd   int64
	}{
		{"taking over", false, Sample{NowUs: 1}, 1},
		{"serving", false, Sample{NowUs: 2, Writable: true, Last: 1}, 1},
		{"slow commit", false, Sample{NowUs: 4, Writable: true, Last: 2}, 1},
		{"stall", false, Sample{NowUs: 5, Writable: true, Last: 2}, 5},
		{"progress", false, Sample{NowUs: 6, Writable: true, Last: 3, Committed: 2}, 5},
		{"brief pause", false, Sample{NowUs: 7, Writable: true, Paused: true, Last: 3, Committed: 3}, 5},
		{"long pause", false, Sample{NowUs: 9, Writable: true, Paused: true, Last: 3, Committed: 3}, 9},
		{"missing samples", false, Sample{NowUs: 20, Writable: true, Last: 3, Committed: 3}, 20},
		{"idle", true, Sample{NowUs: 90, Writable: true, Paused: true, Last: 9, Committed: 8}, 20},
	} {
		if c.afterIdle {
			o.Idle()
		}
		c.sample.NowUs *= second
		o.Observe(c.sample)
		if got := o.End(c.sample.NowUs); got != c.wantEnd*second {
			t.Errorf("%s: the last outage ended at %d µs, want %d s", c.name, got, c.wantEnd)
		}
	}
	if got := o.End(99 * second); got != 99*second {
		t.Errorf("before the first sample after a pause, the last outage ended at %d µs", got)
	}
}
