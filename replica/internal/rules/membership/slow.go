package membership

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

const (
	latencyWindow = time.Second      // minimum duration of a window
	latencyExpiry = 10 * time.Second // a measurement without further samples is discarded after this

	// A disk is slow if its writes take at least minSlowDisk, and slowDiskFactor times as long as
	// those of the fastest member.
	minSlowDisk    = 20 * time.Millisecond
	slowDiskFactor = 5

	// minDelay is the round trip from which a backup counts as delaying calls. It is above the few
	// milliseconds between the zones of a region.
	minDelay = 8 * time.Millisecond
)

// A Latency measures how long a repeated operation takes. It is the lower of the means of the last
// two windows, so that a single delay does not count. The zero value has no samples.
type Latency struct {
	means       [2]time.Duration
	began, last time.Duration // of the current window, and its latest sample
	sum         time.Duration
	count       int
}

// Observe adds an operation that has just ended.
func (l *Latency) Observe(took, now time.Duration) {
	// After a long idle time, the earlier samples no longer describe the present.
	if now-took-l.last > latencyExpiry {
		*l = Latency{began: now - took}
	}

	l.sum += took
	l.count++
	l.last = now

	// Close the window, and keep only its mean.
	if now-l.began >= latencyWindow {
		*l = Latency{means: [2]time.Duration{l.means[1], l.sum / time.Duration(l.count)}, began: now, last: now}
	}
}

// Value returns the latency at the time now, or 0 if it is unknown. pending is how long the
// operation in progress has been running, or 0 if there is none.
func (l *Latency) Value(pending, now time.Duration) time.Duration {
	// Old samples do not describe the present. Of two recent windows the lower mean counts, so that
	// one slow operation does not make the member slow.
	var measured time.Duration
	if isRecent := now-l.last <= latencyExpiry; isRecent {
		measured = min(l.means[0], l.means[1])
	}

	// An operation that hangs never reaches Observe. It counts once it has lasted for two windows,
	// as slow operations that finish would.
	if isStuck := pending >= 2*latencyWindow; isStuck {
		return max(measured, pending)
	}
	return measured
}

// mean returns the mean of the last two windows. Unlike Value, it includes a single long delay.
func (l *Latency) mean() time.Duration { return (l.means[0] + l.means[1]) / 2 }

// An answerTimer measures how long a backup takes to report the entries that the primary waits for.
// Echoes can miss its pauses: a throttled container may pause between any two heartbeats.
//
// It times one request at a time, so a pause is only one sample among many short ones. Each sample
// therefore counts in proportion to its duration, as it does for the calls.
type answerTimer struct {
	target  orderstate.OrderNum // 0 while no request is being timed
	askedAt time.Duration

	began   time.Duration // of the current window
	squares float64       // the sum of its squared samples
	mean    time.Duration // of the previous window
}

// observe records a report that the backup holds the entries up to held. target is the entry being
// timed, or 0. Squaring weights each sample by its duration, because a longer pause delays more
// calls.
func (a *answerTimer) observe(held orderstate.OrderNum, now time.Duration) {
	if a.target != 0 && held >= a.target {
		took := float64(now - a.askedAt)
		a.squares += took * took
		a.target = 0
	}

	if window := now - a.began; window >= 2*latencyWindow {
		a.mean = time.Duration(a.squares / float64(window))
		a.squares = 0
		a.began = now
	}
}

// Ask records that the primary has asked a peer to acknowledge the log at once.
func (tr *Tracker) Ask(p *Peer, now time.Duration) {
	if a := &p.stream.answers; a.target == 0 && p.IsAvailable() && p.held < tr.order.Last() {
		a.target = tr.order.Last()
		a.askedAt = now
	}
}

// meanRoundTrip returns the mean time in which the peer answers, including its pauses.
func (s *stream) meanRoundTrip() time.Duration { return max(s.roundTrips.mean(), s.answers.mean) }

// BackupLag converts to replica.BackupStatus, which documents the fields.
type BackupLag struct {
	Name              string
	RoundTrip, AckLag time.Duration
	DelaysCalls       bool
}

// Lags describes the available backups that are connected, sorted by name. atStable reports whether
// the group has the level Stable; calls at the other levels wait for no backup.
func (tr *Tracker) Lags(atStable bool, f Floor, now time.Duration) (lags []BackupLag) {
	skipped := tr.skippedBackup(f)

	// A slow primary lengthens the round trip to every backup, which is no fault of theirs.
	blamesBackups := atStable && !tr.IsPrimarySlow()
	for _, p := range tr.Peers {
		s := &p.stream
		if !p.IsAvailable() || !s.open {
			continue
		}

		roundTrip := s.meanRoundTrip()
		lags = append(lags, BackupLag{
			Name:        p.Member.Name,
			RoundTrip:   roundTrip,
			AckLag:      max(roundTrip+s.report.DiskLatency, s.diskLag.age(now)),
			DelaysCalls: blamesBackups && p != skipped && roundTrip >= minDelay,
		})
	}

	slices.SortFunc(lags, func(a, b BackupLag) int { return strings.Compare(a.Name, b.Name) })
	return lags
}

// skippedBackup returns the backup with the longest round trips while quorum commit is in effect,
// and otherwise nil.
func (tr *Tracker) skippedBackup(f Floor) (slowest *Peer) {
	if !tr.SkipsSlowestBackup(f) {
		return nil
	}

	for _, m := range tr.Peers.Available() {
		p := tr.Peers.Get(m)
		if slowest == nil || p.stream.meanRoundTrip() > slowest.stream.meanRoundTrip() {
			slowest = p
		}
	}
	return slowest
}

// Slowness converts to replica.SlowMember, which documents the fields.
type Slowness struct {
	Name    string
	Cause   string
	Latency time.Duration
}

// Slow returns the available members that delay the group although they have not failed, sorted by
// name. primary and disk are the primary's name and the latency of its journal.
//
// A write or a round trip is slow if it takes a heartbeat interval. A disk is also slow if another
// member's is much faster. That does not apply to a backup's round trips, because distance is no
// fault. The backups' verdicts decide whether the primary's are slow.
func (tr *Tracker) Slow(primary string, disk time.Duration, f Floor, now time.Duration) []Slowness {
	all := []Slowness{{primary, "disk", disk}}
	limit := tr.timeouts.Heartbeat()
	diskLimit := limit
	skipped := tr.skippedBackup(f)
	isPrimarySlow := tr.IsPrimarySlow()
	for _, p := range tr.Peers {
		if !p.IsAvailable() || !p.stream.open {
			continue
		}

		all = append(all, Slowness{p.Member.Name, "disk", p.stream.report.DiskLatency})

		// With quorum commit, calls do not wait for the most distant backup. Its network matters
		// only if it cannot keep up. A slow primary lengthens the round trips to all backups.
		delaysCalls := p != skipped || tr.isLagging(p, now)
		if delaysCalls && !isPrimarySlow {
			all = append(all, Slowness{p.Member.Name, "network", p.stream.roundTrips.Value(0, now)})
		}
	}

	// The fastest disk sets the limit for the others. A latency of 0 is unknown.
	for _, s := range all {
		if s.Cause == "disk" && s.Latency > 0 {
			diskLimit = min(diskLimit, max(minSlowDisk, slowDiskFactor*min(s.Latency, limit)))
		}
	}

	// Keep the measurements that reach their limit.
	all = slices.DeleteFunc(all, func(s Slowness) bool {
		isSlowDisk := s.Cause == "disk" && s.Latency >= diskLimit
		return s.Latency < limit && !isSlowDisk
	})
	if isPrimarySlow {
		all = append(all, Slowness{primary, "network", tr.primaryLatency()})
	}

	slices.SortFunc(all, func(a, b Slowness) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), strings.Compare(a.Cause, b.Cause))
	})
	return all
}
