package membership

import (
	"slices"
	"time"
)

const (
	// RaceInterval is the mean time between a backup's races.
	RaceInterval = 500 * time.Millisecond

	// A replica loses a race if its ping takes at least minDelay, and slowPingFactor times as long
	// as the other's.
	slowPingFactor = 4

	// A backup blames the primary if that has lost minLostRaces of the last raceWindow races, and
	// lostRacesFactor times as many as the other backups.
	raceWindow      = 32
	minLostRaces    = 4
	lostRacesFactor = 4

	// raceIdleTimeout is the time without a call after which the backups stop racing. It
	// lets one call yield a verdict. Races would add noticeably to the CPU time of an idle group.
	raceIdleTimeout = raceWindow * RaceInterval

	// cooldownTimeout is how long a Cooldown lasts.
	cooldownTimeout = 10 * time.Minute

	// CooldownInterval is the time between a slow primary's calls of Cooldown.Extend. It does not
	// grow with the failure timeout, or the cooldown could end between two calls.
	CooldownInterval = 30 * time.Second
)

// A race holds the durations of two pings that a backup has sent at the same moment.
type race struct{ primary, rival time.Duration }

func loses(took, other time.Duration) bool { return took >= max(minDelay, slowPingFactor*other) }

// Races holds the latest races of a backup, and its verdict on the primary. The zero value has no
// races, and blames nobody.
type Races struct {
	latest  []race // oldest first
	verdict time.Duration
}

// Add records a race, given how long the primary and each other backup took to answer.
func (r *Races) Add(primary time.Duration, backups []time.Duration) {
	// Without a second peer, this backup cannot tell which end of the link is slow.
	if len(backups) == 0 {
		*r = Races{}
		return
	}

	// Compare with the median. The slowest backup could hide a slow primary, and the fastest may
	// merely be in this backup's zone.
	rival := slices.Sorted(slices.Values(backups))[(len(backups)-1)/2]

	if len(r.latest) == raceWindow {
		r.latest = slices.Delete(r.latest, 0, 1)
	}
	r.latest = append(r.latest, race{primary, rival})
	r.verdict = r.judge()
}

// judge returns the new verdict.
func (r *Races) judge() time.Duration {
	var lost, won int
	var sum time.Duration
	for _, race := range r.latest {
		switch {
		case loses(race.primary, race.rival):
			lost++
			sum += race.primary
		case loses(race.rival, race.primary):
			won++
		}
	}

	// A primary that stalls now and then loses only a few races, and their number varies by chance.
	// Half as many therefore uphold the blame, or the status would keep changing.
	required := minLostRaces
	if r.verdict > 0 {
		required /= 2
	}

	// If all replicas stall, the rival loses about as often as the primary.
	if lost < max(required, lostRacesFactor*won) {
		return 0
	}
	return sum / time.Duration(lost)
}

// Verdict returns the mean duration of the primary's lost pings if the backup blames the primary,
// and otherwise 0.
func (r *Races) Verdict() time.Duration { return r.verdict }

// NeedsRaces reports whether the backups should race. idle is the time since the primary's last
// call. An idle group saves the CPU time, unless every backup answers slowly: the status would then
// blame them all for what may be the primary's fault.
func (tr *Tracker) NeedsRaces(idle time.Duration) bool {
	var backups, slow int
	for _, p := range tr.Peers {
		if !p.IsAvailable() {
			continue
		}

		backups++
		if p.stream.meanRoundTrip() >= minDelay {
			slow++
		}
	}

	const minBackups = 2 // a race needs a rival
	if backups < minBackups {
		return false
	}

	isActive := idle < raceIdleTimeout
	allSeemSlow := slow == backups
	return isActive || allSeemSlow
}

// IsPrimarySlow reports whether the backups that blame the primary are a majority of the in-sync
// replicas.
func (tr *Tracker) IsPrimarySlow() bool { return tr.primaryLatency() > 0 }

// primaryLatency returns the longest verdict on a slow primary, and 0 if the primary is not slow.
func (tr *Tracker) primaryLatency() (latency time.Duration) {
	replicas := 1 // the primary
	blaming := 0
	for _, p := range tr.Peers {
		if p.stage != InSync {
			continue
		}

		replicas++
		if p.blamesPrimary() {
			blaming++
			latency = max(latency, p.stream.report.Verdict)
		}
	}

	// A slow backup blames nobody, so a unanimous verdict would let it hide a slow primary. And
	// less than a majority would let two distant halves of a group pass the role back and forth.
	if 2*blaming <= replicas {
		return 0
	}
	return latency
}

func (p *Peer) blamesPrimary() bool { return p.stream.report.Verdict > 0 }

// ShouldReplaceSlowPrimary reports whether the primary is slow, and a handover would end the delay.
// Without quorum commit, writes would wait for the same replica as a backup.
func (tr *Tracker) ShouldReplaceSlowPrimary(f Floor) bool {
	return tr.IsPrimarySlow() && tr.SkipsSlowestBackup(f)
}

// A Cooldown keeps the primary role from circling. If a replica hands over because it is slow, and
// soon gets the role back for the same reason, the role itself makes a replica slow, for example by
// its load. That replica then keeps the role until it has not been slow for ten minutes. The zero
// value prevents no handover.
type Cooldown struct{ until time.Duration }

// Start records that the primary hands over because it is slow.
func (h *Cooldown) Start(now time.Duration) { h.until = now + cooldownTimeout }

// Inherit returns the cooldown with which the same process begins an epoch as the primary. A role
// that has returned for another reason, such as a restart, shows nothing about the earlier
// handover.
func (h Cooldown) Inherit(succeedsSlowPrimary bool) Cooldown {
	if !succeedsSlowPrimary {
		return Cooldown{}
	}
	return h
}

// Extend records that the primary is slow, and reports whether it must keep its role.
func (h *Cooldown) Extend(now time.Duration) (mustStay bool) {
	if now >= h.until {
		return false
	}

	h.until = now + cooldownTimeout
	return true
}
