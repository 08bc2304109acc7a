package simulation

import (
	"strings"
	"time"
)

const outageAlone = "an outage of the store was the only fault"

// outageStart is the earliest outage that checkOutage covers. Clients need the store to start.
const outageStart = 200 * time.Millisecond

// drawOutage replaces the faults of a few plans with one long outage of the store.
func (p *Plan) drawOutage(d rng) {
	if p.Scope != Anything || p.Hostile || p.Second != nil || p.Upgrade != nil || !d.percent(8) {
		return
	}
	f := Fault{Kind: "store down", At: d.between(outageStart, 2*outageStart), For: p.HealAt}
	if d.percent(50) {
		f.Kind, f.Hosts = "store partition", []string{oneOf(d, "primary", "primary", "backup0")}
	}
	p.Faults = []Fault{f}
	p.OutageOnly = true
}

// checkOutage checks that an outage of the store alone neither fails nor delays a unary call.
func (v *verifier) checkOutage() {
	p := v.rec.Plan
	if !p.OutageOnly {
		return
	}
	v.rec.Coverage.add(outageAlone, 1)
	for _, c := range v.rec.Calls {
		if !strings.HasPrefix(c.Request.ID, "w") { // streams have slow readers and cancellations
			continue
		}
		shortDeadline := missedDeadline(c.Err) && p.ShortDeadlinePct > 0
		hasFailed := !c.wasAnswered() && !shortDeadline
		if hasFailed || c.Ended-c.Began > 500*time.Millisecond {
			v.failf("store outage: a call failed or was delayed: %v", c)
		}
	}
}
