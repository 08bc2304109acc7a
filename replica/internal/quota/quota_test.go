package quota

import (
	"math"
	"testing"

	"github.com/understudy-rpc/understudy/internal/tables"
)

func TestDecide(t *testing.T) {
	t.Parallel()
	var deleter, grower History
	deleter.Observe(-100, true)
	grower.Observe(100, true)
	for name, tt := range map[string]struct {
		usage Usage
		h     *History
		want  Flags
	}{
		"no limit":            {Usage{Quota: math.MaxInt, Size: 1 << 30}, &grower, 0},
		"below":               {Usage{Quota: 800, Size: 799}, &grower, 0},
		"reached":             {Usage{Quota: 800, Size: 800}, &grower, Exceeded},
		"calls in progress":   {Usage{Quota: 800, Size: 100, Expected: 700}, nil, Exceeded},
		"half of the reserve": {Usage{Quota: 800, Size: 850}, &grower, Exceeded | NoEffects},
		"all of the reserve":  {Usage{Quota: 800, Size: 900}, &grower, Exceeded | NoEffects | NoReserve},
		"a deletion":          {Usage{Quota: 800, Size: 900}, &deleter, Exceeded | NoReserve},
		"a large deletion":    {Usage{Quota: 800, Size: 850, Call: 5000}, &deleter, Exceeded},
		"a burst":             {Usage{Quota: 800, Size: 800, Expected: 50, Call: 5000}, nil, Exceeded | NoEffects},
		"many records":        {Usage{Quota: 800, Size: 300, Records: 201}, nil, TrimRecords},
	} {
		if got := tt.usage.Decide(tt.h); got != tt.want {
			t.Errorf("%s: flags %04b, want %04b", name, got, tt.want)
		}
	}
}

func TestFlagsAllow(t *testing.T) {
	t.Parallel()
	cleanup := tables.Delta{Growth: maxCleanupGrowth, Deletes: true}
	for _, tt := range []struct {
		f              Flags
		d              tables.Delta
		commit, effect bool
	}{
		{TrimRecords, tables.Delta{Growth: 1 << 20}, true, true},
		{Exceeded, tables.Delta{}, true, true},
		{Exceeded, tables.Delta{Growth: 1}, false, false},
		{Exceeded, tables.Delta{Growth: maxCleanupGrowth + 1, Deletes: true}, false, false},
		{Exceeded | NoEffects, cleanup, true, true},
		{Exceeded | NoEffects, tables.Delta{Growth: -1}, true, false}, // a timer has taken its own row
		{Exceeded | NoReserve, cleanup, false, false},
		{Exceeded | NoReserve, tables.Delta{Growth: -1, Deletes: true}, true, true},
	} {
		if c, e := tt.f.AllowsCommit(tt.d), tt.f.AllowsEffect(tt.d); c != tt.commit || e != tt.effect {
			t.Errorf("%04b, %+v: commit %v and effect %v, want %v and %v", tt.f, tt.d, c, e, tt.commit, tt.effect)
		}
	}
}

func TestHistoryFollowsRecentCalls(t *testing.T) {
	t.Parallel()
	var h History
	if got := h.Expect(7); got != 7 {
		t.Errorf("without calls: %d, want the size of the request", got)
	}
	h.Observe(1<<20, false)
	if h.Expect(7) != 1<<20 {
		t.Errorf("after one call: %d, want its growth", h.Expect(7))
	}
	for range 500 {
		h.Observe(0, false)
	}
	if got := h.Expect(7); got > window {
		t.Errorf("after calls without growth: %d", got)
	}
}
