package membership

import "testing"

func TestStandingLimitsWhatAReplicaMayDo(t *testing.T) {
	t.Parallel()
	type abilities struct{ lead, defineState, goodCopy, donate, slow bool }
	for s, want := range map[Standing]abilities{
		0:                          {lead: true, defineState: true, goodCopy: true, donate: true},
		Quarantined:                {defineState: true},
		NeverPrimary:               {goodCopy: true, donate: true},
		Quarantined | NeverPrimary: {},
		LogIncomplete:              {lead: true, defineState: true, donate: true},
		Passive:                    {lead: true, defineState: true, goodCopy: true, slow: true},
		Lagging:                    {lead: true, defineState: true, goodCopy: true, donate: true, slow: true},
		1 << 31:                    {goodCopy: true, donate: true}, // from a newer release
	} {
		got := abilities{s.MayLead(), s.MayDefineState(), s.HasGoodCopy(), s.MayDonate(), s.IsSlowToServe()}
		if got != want {
			t.Errorf("%q: got %+v, want %+v", s, got, want)
		}
	}
}

func TestIneligibleErrorNamesOnlyObstacles(t *testing.T) {
	t.Parallel()
	const want = "replica: the successor is marked never-primary and restricted by a newer release (0x80000000)"
	if got := (IneligibleError{NeverPrimary | Passive | 1<<31}).Error(); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
