package timers

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const second = int64(time.Second / time.Microsecond)

func TestExtensionCoversGracePeriodsAndSteps(t *testing.T) {
	known := func(end, length int64) *Outage { return &Outage{EndUs: end * second, LengthUs: new(length * second)} }
	step := func(from, to int64) *Step { return &Step{FromUs: from * second, ToUs: to * second} }
	for _, c := range []struct {
		name       string
		extensions uint32
		outages    []*Outage
		steps      []*Step
		want       float64 // seconds
		onlySteps  bool
	}{
		{name: "nothing"},
		{name: "as long again", outages: []*Outage{known(98, 5)}, want: 103},
		{name: "at least", outages: []*Outage{known(99, 0)}, want: 100.5},
		{name: "at most", outages: []*Outage{known(99, 31)}, want: 129},
		{name: "the period is over", outages: []*Outage{known(95, 5)}},
		{name: "set at the end", outages: []*Outage{known(90, 20)}, want: 110},
		{name: "set afterwards", outages: []*Outage{known(89, 20)}},
		{name: "unknown length", outages: []*Outage{{EndUs: 95 * second}}, want: 105},
		{name: "the latest end applies", outages: []*Outage{known(95, 20), known(99, 2)}, want: 115},
		{name: "last period", extensions: maxExtensions - 1, outages: []*Outage{known(98, 5)}, want: 103},
		{name: "no period is left", extensions: maxExtensions, outages: []*Outage{known(98, 5)}},
		{name: "earlier step", steps: []*Step{step(86, 90)}},
		{name: "two steps", steps: []*Step{step(90, 94), step(95, 96)}, want: 105, onlySteps: true},
		{name: "set within a step", steps: []*Step{step(88, 92)}, want: 102, onlySteps: true},
		{name: "a step needs no period", extensions: maxExtensions, steps: []*Step{step(95, 99)}, want: 104,
			onlySteps: true},
	} {
		lease := &pb.Timer{SetUs: 90 * second, DueUs: 100 * second, TermMs: 10_000, Extensions: c.extensions}
		got, onlySteps := Extension(lease, c.outages, c.steps, lease.GetDueUs())
		if got != int64(c.want*float64(second)) || onlySteps != c.onlySteps {
			t.Errorf("%s: got %d µs, %v; want %v s, %v", c.name, got, onlySteps, c.want, c.onlySteps)
		}
	}
}

func TestOutagesIncludeStallsAndMissingSamples(t *testing.T) {
	var o Outages
	o.StartEpoch()
	for _, c := range []struct {
		name        string
		sample      Sample
		isDown      bool
		end, length int64 // of the last outage that has ended
	}{
		{"taking over", Sample{NowUs: 1}, true, 0, 0},
		{"serving", Sample{NowUs: 2, Writable: true, Last: 1}, false, 2, 0},
		{"slow commit", Sample{NowUs: 4, Writable: true, Last: 2}, false, 2, 0},
		{"stall", Sample{NowUs: 5, Writable: true, Last: 2}, true, 2, 0},
		{"progress", Sample{NowUs: 6, Writable: true, Last: 3, Committed: 2}, false, 6, 4},
		{"brief pause", Sample{NowUs: 7, Writable: true, Paused: true, Last: 3, Committed: 3}, false, 6, 4},
		{"long pause", Sample{NowUs: 9, Writable: true, Paused: true, Last: 3, Committed: 3}, true, 6, 4},
		{"resumed", Sample{NowUs: 11, Writable: true, Last: 3, Committed: 3}, false, 11, 5},
		{"missing samples", Sample{NowUs: 90, Writable: true, Last: 3, Committed: 3}, false, 90, 79},
	} {
		c.sample.NowUs *= second
		c.sample.At = time.Duration(c.sample.NowUs) * time.Microsecond
		c.sample.ContactAt = c.sample.At
		o.Observe(&c.sample, 2*time.Second)

		var last *Outage
		if all := o.History().GetOutages(); len(all) > 0 {
			last = all[len(all)-1]
		}
		if o.IsDown() != c.isDown || last.GetEndUs() != c.end*second || last.GetLengthUs() != c.length*second {
			t.Errorf("%s: IsDown() = %v, and the last outage is %v; want %v, and one of %d s until %d s",
				c.name, o.IsDown(), last, c.isDown, c.length, c.end)
		}
	}
	if h := o.History(); len(h.GetOutages()) != 1 || len(h.GetSteps()) != 0 {
		t.Errorf("the history is %v, want only the last outage", h)
	}
}

// The successor takes over after 2 s. Its wall clock is 4 s ahead.
func TestSuccessorTellsAStepFromAnOutage(t *testing.T) {
	var primary, successor Outages
	primary.StartEpoch()
	primary.Observe(&Sample{At: time.Second, NowUs: 100 * second, Writable: true}, time.Second)
	successor.Follow(primary.Report(time.Second), time.Hour)
	successor.StartEpoch()
	successor.Observe(&Sample{At: time.Hour + 2*time.Second, NowUs: 106 * second, Writable: true}, time.Second)

	want := &pb.OutageHistory{
		Outages: []*Outage{{EndUs: 104 * second}, {EndUs: 106 * second, LengthUs: new(2 * second)}},
		Steps:   []*Step{{FromUs: 102 * second, ToUs: 106 * second}},
	}
	if got := successor.History(); !proto.Equal(got, want) {
		t.Errorf("the history is %v, want %v", got, want)
	}
}
