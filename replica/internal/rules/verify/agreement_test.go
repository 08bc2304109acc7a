package verify

import (
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
)

func TestAgreementEndsAtTheFirstDoubt(t *testing.T) {
	const covered = 20
	for _, c := range []struct {
		name                 string
		mismatch, unverified orderstate.OrderNum
		isPassive            bool
		want                 orderstate.OrderNum
	}{
		{name: "no evidence", want: covered},
		{name: "a mismatch of digests", mismatch: 10, want: 9},
		{name: "a defect before its digests", mismatch: 30, want: covered},
		{name: "a mismatch of checksums", mismatch: 30, isPassive: true, want: 29},
		{name: "no checksum", unverified: 15, want: 14},
		{name: "no checksum before a mismatch", mismatch: 30, unverified: 25, isPassive: true, want: 24},
		{name: "no checksum after a mismatch", mismatch: 10, unverified: 15, want: 9},
	} {
		var q Quarantine
		if c.mismatch != 0 {
			q.Add(Verdict{Mismatch: &Mismatch{First: c.mismatch, Last: c.mismatch}})
		}
		if c.unverified != 0 { // a replay with tables reports its entries in any order
			q.AddUnverified(c.unverified + 1)
			q.AddUnverified(c.unverified)
			q.AddUnverified(c.unverified + 2)
		}
		if got := q.Evidence().AgreedUpTo(covered, c.isPassive); got != c.want {
			t.Errorf("%s: agreed up to %d, want %d", c.name, got, c.want)
		}
	}
}

// A consent that outlived its replay would hold back work in a later, ordinary failover.
func TestAcceptanceOfAReplayEndsOnceAPrimaryServes(t *testing.T) {
	for name, end := range map[string]func(*Quarantine){
		"this replica serves":   (*Quarantine).Clear,
		"another one serves":    (*Quarantine).ForgetReplay,
		"the state is replaced": func(q *Quarantine) { q.Replaced(10) },
	} {
		var q Quarantine
		q.RequireConsent(1, "old", "new")
		if q.Evidence().IsAccepted() {
			t.Errorf("%s: accepted before the consent", name)
		}

		q.Consent()
		q.AddUnverified(5)
		if !q.Evidence().IsAccepted() {
			t.Errorf("%s: not accepted after the consent", name)
		}

		end(&q)
		if e := q.Evidence(); e.IsAccepted() || e.AgreedUpTo(10, false) != 10 {
			t.Errorf("%s: the evidence %+v remains", name, e)
		}
	}
}
