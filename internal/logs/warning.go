package logs

import (
	"log/slog"
	"strings"
	"sync/atomic"
	"time"
)

// maxWarningLen limits the text that LastWarning returns, in bytes.
const maxWarningLen = 1024

// lastWarning holds the latest record at level Warn or above, even if logging is disabled.
type lastWarning struct{ last atomic.Pointer[slog.Record] }

func (w *lastWarning) record(r slog.Record) {
	if r.Level >= slog.LevelWarn {
		r = r.Clone()
		w.last.Store(&r)
	}
}

// LastWarning returns the latest record at level Warn or above, or zero values. Loggers related by
// With share it. The text omits stack traces and is truncated to 1 KiB. Formatting the attributes
// may run user code, so the caller must not hold a lock.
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
