package lease

import (
	"errors"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/timeouts"
)

const ms = time.Millisecond

var defaults timeouts.Set

func echoes(stamps ...time.Duration) (all Echoes) {
	for _, s := range stamps {
		all.Add(Echo{stamp: s})
	}
	return all
}

func TestRenewCountsFromOldestEchoUnlessARivalMayExist(t *testing.T) {
	t.Parallel()
	const now = 900 * ms
	both := echoes(800*ms, 700*ms)
	for name, tc := range map[string]struct {
		Evidence
		expiry time.Duration
	}{
		"no members":                  {Evidence{}, 1900 * ms},
		"all have echoed":             {Evidence{Echoes: both}, 1700 * ms},
		"one has not echoed":          {Evidence{Echoes: echoes(0, 800*ms)}, 0},
		"reads fail":                  {Evidence{Echoes: both, ReadsFail: true}, 1700 * ms},
		"newer epoch":                 {Evidence{Echoes: both, NewerEpoch: true}, 0},
		"stale store":                 {Evidence{Echoes: both, StoreIsStale: true}, 1700 * ms},
		"stale store, no members":     {Evidence{StoreIsStale: true}, 0},
		"stale store, unread members": {Evidence{Echoes: both, StoreIsStale: true, NewerInSync: true}, 0},
	} {
		l := New(defaults, now)
		l.Renew(tc.Evidence, now)
		if l.Expiry() != tc.expiry || l.ConfirmedFor(now) > 0 {
			t.Errorf("%s: expiry %v, confirmed for %v; want %v and no confirmation",
				name, l.Expiry(), l.ConfirmedFor(now), tc.expiry)
		}
	}
}

func TestGroupIsSteadyOnlyWhileEchoesReplaceReads(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		Evidence
		now, want time.Duration
	}{
		"recent echo": {Evidence{Echoes: echoes(1100 * ms)}, 1200 * ms, 150 * ms},
		"late echo":   {Evidence{Echoes: echoes(1000 * ms)}, 1250 * ms, 0},
		"no members":  {Evidence{}, 1200 * ms, 0},
		"reads fail":  {Evidence{Echoes: echoes(1100 * ms), ReadsFail: true}, 1200 * ms, 0},
		"after a gap": {Evidence{Echoes: echoes(1400 * ms)}, 1400 * ms, 0},
	} {
		l := New(defaults, time.Second)
		l.Confirm(time.Second)
		l.Renew(tc.Evidence, tc.now)
		if l.SteadyFor(tc.Evidence, tc.now) != tc.want {
			t.Errorf("%s: steady for %v, want %v", name, l.SteadyFor(tc.Evidence, tc.now), tc.want)
		}
	}
}

func TestStrandedPrimaryIsReplacedAfterUnbrokenReads(t *testing.T) {
	t.Parallel()
	read := func(at, paused time.Duration, err error) Read { return Read{at, at, at - paused, err} }
	for name, tc := range map[string]struct {
		reads []Read
		want  bool
	}{
		"long enough": {[]Read{read(1000*ms, 0, nil), read(3000*ms, 0, nil)}, true},
		"too early":   {[]Read{read(1000*ms, 0, nil), read(2900*ms, 0, nil)}, false},
		"paused":      {[]Read{read(1000*ms, 0, nil), read(3000*ms, 500*ms, nil)}, false},
		"failed read": {
			[]Read{read(1000*ms, 0, nil), read(2000*ms, 0, errors.ErrUnsupported), read(3000*ms, 0, nil)}, false},
	} {
		var c Contact
		c.ObservePrimary(true, true)
		for _, r := range tc.reads {
			c.RecordRead(r, defaults)
		}
		if got := c.ShouldReplacePrimary(defaults, false); got != tc.want {
			t.Errorf("%s: ShouldReplacePrimary = %v", name, got)
		}
	}
}
