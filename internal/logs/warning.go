package logs

import (
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"
)

// maxWarningLen limits the text that LastWarning returns, in bytes.
const maxWarningLen = 1024

// A Fault is a condition that can end, and for which a replica's status shows whether it has. A
// warning about a fault that has ended would mislead an operator.
type Fault int

// The faults.
const (
	noFault Fault = iota // the warning reports an event, such as a panic or a loss of data

	Outage           // the replica is not ready, cannot use the store, or lacks a peer
	JoinFailing      // a replica has failed to join this primary, and has not joined since
	StateNearlyFull  // the state is close to its quota
	StateFull        // the state has reached its quota
	ArchiveFailing   // an upload to the archive fails, or its audit has failed
	MigrationFailing // a migration that has started cannot continue
	OutboxBlocked    // one-way calls wait for another group
)

// During returns a Logger whose warnings LastWarning reports only while f lasts.
func (l *Logger) During(f Fault) *Logger {
	h := l.Handler().(*handler).derived(func(user slog.Handler) slog.Handler { return user })
	h.fault = f

	derived := *l
	derived.Logger = slog.New(h)
	return &derived
}

// lastWarning holds the latest record at level Warn or above for each fault, even if logging is
// disabled.
type lastWarning struct {
	mu       sync.Mutex // guards warnings
	warnings []warning  // oldest first
}

type warning struct {
	fault  Fault
	record slog.Record
	ended  bool // the last call of PruneWarnings did not find the fault
}

func (w warning) applies(current []Fault) bool {
	return w.fault == noFault || slices.Contains(current, w.fault)
}

func (l *lastWarning) record(f Fault, r slog.Record) {
	if r.Level < slog.LevelWarn {
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.warnings = slices.DeleteFunc(l.warnings, func(w warning) bool { return w.fault == f })
	l.warnings = append(l.warnings, warning{fault: f, record: r.Clone()})
}

func (l *lastWarning) latest(current []Fault) (slog.Record, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, w := range slices.Backward(l.warnings) {
		if w.applies(current) {
			return w.record, true
		}
	}
	return slog.Record{}, false
}

// PruneWarnings removes the warnings about faults that have ended, so that they do not return
// during a later incident. A fault must be absent in two consecutive calls, because it may have
// begun after the caller determined current.
func (l *Logger) PruneWarnings(current []Fault) {
	last := l.warning
	last.mu.Lock()
	defer last.mu.Unlock()

	last.warnings = slices.DeleteFunc(last.warnings, func(w warning) bool { return w.ended && !w.applies(current) })
	for i, w := range last.warnings {
		last.warnings[i].ended = !w.applies(current)
	}
}

// LastWarning returns the latest record at level Warn or above, or zero values. It skips those
// about a fault that is not current. Derived loggers share the records. The text omits stack traces
// and is truncated to 1 KiB. Formatting the attributes may run user code, so the caller must not
// hold a lock.
func (l *Logger) LastWarning(current ...Fault) (at time.Time, text string) {
	r, ok := l.warning.latest(current)
	if !ok {
		return time.Time{}, ""
	}

	var b strings.Builder
	b.WriteString(r.Message)
	r.Attrs(func(a slog.Attr) bool {
		if a.Key != "stack" {
			b.WriteString(" " + a.String())
		}
		return true
	})
	text = b.String()
	return r.Time, strings.ToValidUTF8(text[:min(len(text), maxWarningLen)], "")
}
