package demo

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

func at(ms int) time.Time { return time.Unix(1000, 0).Add(time.Duration(ms) * time.Millisecond) }

func ms(n int) time.Duration { return time.Duration(n) * time.Millisecond }

func TestGapsFindSlowestCallPerFault(t *testing.T) {
	t.Parallel()
	type calls [][2]int // start and end, in ms
	for _, c := range []struct {
		name   string
		calls  calls
		faults []int
		want   [][2]int // {0, 0} means no call
	}{
		{name: "no call, no gap", faults: []int{100}, want: [][2]int{{}}},
		{name: "no fault", calls: calls{{0, 50}}},
		{name: "call in flight counts in full", calls: calls{{90, 300}}, faults: []int{100},
			want: [][2]int{{90, 300}}},
		{name: "earlier call is ignored", calls: calls{{0, 90}}, faults: []int{100}, want: [][2]int{{}}},
		{name: "later call counts", calls: calls{{90, 150}, {200, 900}}, faults: []int{100},
			want: [][2]int{{200, 900}}},
		{name: "the longest counts", calls: calls{{90, 150}, {95, 300}, {97, 250}}, faults: []int{100},
			want: [][2]int{{95, 300}}},
		{name: "one call per fault", calls: calls{{90, 150}, {1090, 1190}, {1200, 1210}}, faults: []int{100, 1100},
			want: [][2]int{{90, 150}, {1090, 1190}}},
		{name: "call between faults belongs to the first", calls: calls{{150, 450}, {490, 520}},
			faults: []int{100, 500}, want: [][2]int{{150, 450}, {490, 520}}},
		{name: "call in flight at the second fault belongs only to it", calls: calls{{150, 750}},
			faults: []int{100, 500}, want: [][2]int{{}, {150, 750}}},
		{name: "a call in flight at both counts for both", calls: calls{{50, 750}}, faults: []int{100, 500},
			want: [][2]int{{50, 750}, {50, 750}}},
		{name: "call starts at the fault", calls: calls{{100, 150}}, faults: []int{100}, want: [][2]int{{100, 150}}},
		{name: "call ends at the fault", calls: calls{{50, 100}}, faults: []int{100}, want: [][2]int{{50, 100}}},
		{name: "the slowest of a slot is kept", calls: calls{{199, 201}, {100, 202}, {200, 203}}, faults: []int{150},
			want: [][2]int{{100, 202}}},
		{name: "calls added out of order", calls: calls{{90, 400}, {95, 200}, {96, 299}, {97, 201}, {98, 150}},
			faults: []int{100, 350}, want: [][2]int{{90, 400}, {90, 400}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			var slow slowCalls
			for _, call := range c.calls {
				slow.add(at(call[0]), at(call[1]))
			}
			faults := []time.Time{}
			want := []timedCall{}
			for i := range c.faults {
				faults = append(faults, at(c.faults[i]))
				want = append(want, timedCall{})
				if w := c.want[i]; w[1] > 0 {
					want[i] = timedCall{at(w[0]), ms(w[1] - w[0])}
				}
			}
			if diff := cmp.Diff(want, slow.gaps(faults)); diff != "" {
				t.Error(diff)
			}
			for i := 1; i < len(slow.slots); i++ {
				if slow.slots[i].end().Before(slow.slots[i-1].end()) {
					t.Errorf("slots are not sorted: slot %d ends before slot %d", i, i-1)
				}
			}
		})
	}
}

func TestSlowCallsSince(t *testing.T) {
	t.Parallel()
	var slow slowCalls
	for _, c := range [][2]int{{0, 500}, {590, 600}, {650, 700}, {790, 800}} {
		slow.add(at(c[0]), at(c[1]))
	}
	for since, want := range map[int]int{0: 500, 500: 50, 600: 50, 700: 10, 800: 0} {
		if got := slow.since(at(since)); got != ms(want) {
			t.Errorf("since %d ms: %v, want %d ms", since, got, want)
		}
	}
}

// Memory use depends on the elapsed time, not on the number of calls.
func TestSlowCallsKeepsOneCallPerTimeSlot(t *testing.T) {
	t.Parallel()
	var slow slowCalls
	for i := range 100_000 {
		slow.add(at(i/100), at(i/100+1))
	}
	if got, most := len(slow.slots), int(time.Second/slotLength)+2; got > most {
		t.Errorf("%d slots for a second, want %d at most", got, most)
	}
}
