package membership

import (
	"fmt"
	"slices"
	"testing"
	"time"
)

func TestVerdict(t *testing.T) {
	t.Parallel()
	// Each letter is a race, with the ping of the primary and then those of the rivals.
	races := map[rune][]time.Duration{
		'=': {ms, ms},
		'L': {8 * ms, 2 * ms},
		'W': {2 * ms, 8 * ms},
		'f': {8*ms - 1, 0},            // the primary is fast enough
		'c': {40 * ms, 10*ms + 1},     // the rival is close behind
		's': {8 * ms, ms, 90 * ms, 0}, // one rival of three is slow
		'z': {8 * ms, 0, 8 * ms, 8 * ms},
		'-': {8 * ms}, // no rival is left
	}
	ties := func(n int) string { return string(slices.Repeat([]byte{'='}, n)) }
	for history, want := range map[string]time.Duration{
		"LLL":                  0,
		"LLLL":                 8 * ms,
		"ffff":                 0,
		"cccc":                 0,
		"ssss":                 8 * ms,
		"zzzz":                 0,
		"LLLLW":                8 * ms,
		"LLLLWW":               0,
		"WWLLLLLLL":            0,
		"WWLLLLLLLL":           8 * ms,
		"LLLL-":                0,
		"LLL" + ties(28) + "L": 8 * ms,
		"LLL" + ties(29) + "L": 0,
		"LLLL" + ties(30):      8 * ms,
		"LLLL" + ties(31):      0,
	} {
		var r Races
		for _, letter := range history {
			r.Add(races[letter][0], races[letter][1:])
		}
		if got := r.Verdict(); got != want {
			t.Errorf("%s: Verdict() = %v, want %v", history, got, want)
		}
	}
}

func TestPrimaryIsSlowIfAMajorityBlamesIt(t *testing.T) {
	t.Parallel()
	for backups, required := range map[int]int{1: 2, 2: 2, 3: 3, 4: 3} {
		names := []string{"b", "c", "d", "e"}[:backups]
		g := newGroup(t, Floor{}, names...)
		for i, name := range names {
			g.heartbeat(name, Report{Verdict: 20 * ms})

			want := "[]"
			if i+1 >= required {
				want = "[{a network 20ms}]"
			}
			if got := fmt.Sprint(g.Slow("a", 0, g.in.Floor, g.in.Now)); got != want {
				t.Errorf("%d of %d backups blame the primary: got %s, want %s", i+1, backups, got, want)
			}
			if g.ShouldReplaceSlowPrimary(g.in.Floor) {
				t.Error("the primary hands over without quorum commit")
			}
		}
	}
}

func TestCooldownLastsWhileThePrimaryIsSlow(t *testing.T) {
	t.Parallel()
	var started Cooldown
	if started.Extend(time.Second) {
		t.Error("the zero Cooldown prevents a handover")
	}
	started.Start(time.Minute)

	if h := started.Inherit(false); h.Extend(2 * time.Minute) {
		t.Error("a cooldown outlasts a change of the primary for another reason")
	}
	if h := started.Inherit(true); h.Extend(11 * time.Minute) {
		t.Error("a cooldown lasts longer than ten minutes")
	}

	h := started.Inherit(true)
	for now := 10 * time.Minute; now < time.Hour; now += 9 * time.Minute {
		if !h.Extend(now) {
			t.Errorf("the cooldown has ended at %v, although the primary has been slow throughout", now)
		}
	}
	if h.Extend(2 * time.Hour) {
		t.Error("the cooldown outlasts the slowness")
	}
}
