package membership

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

const (
	latencyWindow = time.Second      // minimum duration of a window
	latencyExpiry = 10 * time.Second // a measurement without further samples is discarded after this

	// A disk is slow if its writes take at least minSlowDisk, and slowDiskFactor times as long as
	// those of the fastest member.
	minSlowDisk    = 20 * time.Millisecond
	slowDiskFactor = 5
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
	if now-took-l.last > latencyExpiry {
		*l = Latency{began: now - took}
	}
	l.sum += took
	l.count++
	l.last = now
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
// member's is much faster. That does not apply to round trips, because distance is no fault.
func (tr *Tracker) Slow(primary string, disk, now time.Duration) []Slowness {
	all := []Slowness{{primary, "disk", disk}}
	limit := tr.timeouts.Heartbeat()
	diskLimit := limit
	for _, p := range tr.Peers {
		if p.IsAvailable() && p.stream.open {
			all = append(all, Slowness{p.Member.Name, "disk", p.stream.report.DiskLatency},
				Slowness{p.Member.Name, "network", p.stream.roundTrips.Value(0, now)})
		}
	}

	for _, s := range all {
		if s.Cause == "disk" && s.Latency > 0 {
			diskLimit = min(diskLimit, max(minSlowDisk, slowDiskFactor*min(s.Latency, limit)))
		}
	}

	all = slices.DeleteFunc(all, func(s Slowness) bool {
		isSlowDisk := s.Cause == "disk" && s.Latency >= diskLimit
		return s.Latency < limit && !isSlowDisk
	})
	slices.SortFunc(all, func(a, b Slowness) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), strings.Compare(a.Cause, b.Cause))
	})
	return all
}
