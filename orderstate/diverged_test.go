package orderstate

import "testing"

func TestCountDiverged(t *testing.T) {
	for _, tc := range []struct {
		name       string
		own, group []Start
		want       uint64
		unknown    bool
	}{
		{name: "same epoch", own: []Start{{1, 1}}, group: []Start{{1, 1}}},
		{name: "prefix", own: []Start{{1, 1}}, group: []Start{{1, 1}, {2, 21}}},
		{name: "prefix of pruned history", own: []Start{{1, 1}}, group: []Start{{2, 21}}},
		{name: "one entry", own: []Start{{1, 1}}, group: []Start{{1, 1}, {2, 20}}, want: 1},
		{name: "all entries", own: []Start{{1, 1}}, group: []Start{{2, 1}}, want: 20},
		{name: "many epochs", own: []Start{{1, 1}, {2, 15}}, group: []Start{{1, 1}, {3, 11}, {4, 18}}, want: 10},
		{name: "group in older epoch", own: []Start{{1, 1}, {2, 15}}, group: []Start{{1, 1}}, want: 6},
		{name: "pruned", own: []Start{{1, 1}}, group: []Start{{9, 50}}, unknown: true},
	} {
		if got, err := CountDiverged(tc.own, 20, tc.group); got != tc.want || (err != nil) != tc.unknown {
			t.Errorf("%s: got %d, %v; want %d, unknown: %v", tc.name, got, err, tc.want, tc.unknown)
		}
	}
}

func TestDurableHistoryRetainsRecentStarts(t *testing.T) {
	var starts []Start
	for i := 1; i <= 2*retainedStarts; i++ {
		starts = append(starts, Start{Epoch(i), OrderNum(i)})
	}
	h, err := NewHistory(1000, 0, starts, nil)
	if err != nil {
		t.Fatal(err)
	}
	h.durable.learn(0, 0)
	h.prune(nil)
	if len(h.Starts()) != retainedStarts {
		t.Errorf("%d starts remain, want %d", len(h.Starts()), retainedStarts)
	}
}
