package simulation

import (
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// stalls holds all traffic of a replica for Fault.Extra, and then lets it pass for Fault.K times as
// long, again and again.
const stalls = "stalls"

const (
	thinLinkEvicted = "a member was evicted because its link could not carry the writes"
	slowHandedOver  = "handed over because this replica is slow; check its network and CPU" // a log message
)

// Steady describes the calls at the start of a run, while one replica is slow. That lasts much
// longer than other faults, so the workers' usual rate would make the run too expensive.
type Steady struct {
	Until    time.Duration
	Interval time.Duration // the mean time between two writes of all workers together
	Pad      int           // the bytes of padding in each write
}

// drawSlowReplica begins some plans with a slow primary or a thin link. The group reacts to those
// only after many seconds, so they precede the other faults, which they may also overlap.
func (p *Plan) drawSlowReplica() {
	d := newRNG(p.Seed, 9200)

	// Other plans check latencies, need a healthy primary, or have their own schedule of calls.
	hasOwnChecks := p.Scope == Backup || p.Hostile || p.OutageOnly
	hasOwnSchedule := p.Second != nil || p.BurstUntil > 0
	if hasOwnChecks || hasOwnSchedule || !slices.ContainsFunc(p.Faults, Fault.affectsPrimary) {
		return
	}

	// Only a group with quorum commit hands over or evicts, so the others get a short fault.
	var f Fault
	switch {
	case p.Quorum == nil && d.percent(10):
		f = p.drawSlowPrimary(d, d.between(time.Second, 4*time.Second))
	case p.Quorum == nil:
		return
	case d.percent(35):
		f = p.drawSlowPrimary(d, d.between(5*time.Second, 35*time.Second))
	case d.percent(35):
		f = p.drawThinLink(d, d.between(4*time.Second, 15*time.Second))
	default:
		return
	}

	if from, until := p.periodOfFaults(); from < until && d.percent(50) {
		f.For += d.between(from, until)
	}
	p.prepend(p.Steady.Until, f)
}

// drawSlowPrimary returns a fault that makes the primary distant, or stalls it for less than the
// failure timeout at a time.
func (p *Plan) drawSlowPrimary(d rng, length time.Duration) Fault {
	p.Steady = &Steady{Until: prologueStart + length, Interval: d.between(100*time.Millisecond, 400*time.Millisecond)}

	f := Fault{At: prologueStart, For: length, Hosts: []string{"primary"}}
	if d.percent(50) {
		f.Kind = distant
		f.Extra = d.between(5*time.Millisecond, oneOf(d, 40*time.Millisecond, 200*time.Millisecond))
	} else {
		f.Kind = stalls
		f.Extra = d.between(20*time.Millisecond, oneOf(d, 100*time.Millisecond, 400*time.Millisecond))
		f.K = oneOf(d, 1, 1, 2, 4)
	}
	return f
}

// drawThinLink returns a fault that limits what a backup receives, and sets the writes to between
// 0.8 and 3 times that bandwidth.
func (p *Plan) drawThinLink(d rng, length time.Duration) Fault {
	const writesPerSecond, linkBytes = 10, simnet.Mbit / 8
	percent := oneOf(d, 80, 110, 150, 200, 300)
	p.Steady = &Steady{
		Until:    prologueStart + length,
		Interval: time.Second / writesPerSecond,
		Pad:      linkBytes * percent / 100 / writesPerSecond,
	}

	backup := oneOf(d, "backup0", "backup1")
	return Fault{At: prologueStart, For: length, Kind: lowBandwidth, Hosts: []string{backup}, Mode: "in", K: 1}
}

// covers reports whether s applies at the time now. s may be nil.
func (s *Steady) covers(now time.Duration) bool { return s != nil && now < s.Until }

// steadyPause returns a worker's pause before its next call while Plan.Steady applies.
func (p Plan) steadyPause(d rng, now time.Duration) time.Duration {
	mean := p.Steady.Interval * time.Duration(p.Clients*p.Workers)
	return min(d.between(mean/2, mean*3/2), p.Steady.Until-now)
}

// padSteadily enlarges a write while Plan.Steady applies.
func (p Plan) padSteadily(r Request, now time.Duration) Request {
	if p.Steady.covers(now) && len(r.Pad) < p.Steady.Pad {
		r.Pad = strings.Repeat("x", p.Steady.Pad)
	}
	return r
}

// stallRepeatedly injects the fault stalls.
func (n *nemesis) stallRepeatedly(f Fault, host string) (undo func()) {
	stop := make(chan struct{})
	sleep := func(d time.Duration) (isStopped bool) {
		select {
		case <-time.After(d):
			return false
		case <-stop:
			return true
		}
	}

	var staller sync.WaitGroup
	staller.Go(func() {
		for {
			n.r.cluster.Network().Pause(host)
			sleep(f.Extra)

			// The end of a stall must not cut a fault "pause" short.
			if _, isPaused := n.paused.Load(host); !isPaused {
				n.r.cluster.Network().Resume(host)
			}
			if sleep(f.Extra * time.Duration(f.K)) {
				return
			}
		}
	})
	return func() {
		close(stop)
		staller.Wait()
	}
}
