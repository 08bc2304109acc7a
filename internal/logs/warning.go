package logs

import (
	"log/slog"
	"strings"
	"sync/atomic"
	"time"
)

// maxProblem bounds the text of a problem, in bytes.
const maxWarningLen = 1024

// problem keeps the last line at Warn or above, whether or not somebody reads the log.
type lastWarning struct{ last atomic.Pointer[slog.Record] }

func (w *lastWarning) record(r slog.Record) {
	if r.Level >= slog.LevelWarn {
		r = r.Clone()
		w.last.Store(&r)
	}
}

// LastProblem is the last line at Warn or above that was logged here, or by a Logger that shares
// With with this one: its message, and what was given with it, but for stacks; at most 1 KiB. It is
// empty if there was none. It calls the String and Error methods of what was given, which may be
// the user's code: so it must not be called under a lock.
func (l *Logger) LastWarning() (at time.Time, text string) {
	r := l.warning.last.Load()
	if r == nil {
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
