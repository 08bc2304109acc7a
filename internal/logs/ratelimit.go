package logs

import (
	"context"
	"log/slog"
	"maps"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// RateLimited logs each msg at most once per second. The next record includes the number of
// suppressed ones. Use it for every record that a client or peer can cause at will, and pass text
// that they supply through Truncate.
func (l *Logger) RateLimited(now time.Duration, level slog.Level, msg string, args ...any) {
	suppressed, ok := l.limiter.allow(limitKey{msg, l.source}, max(l.burst, 1), now)
	if !ok {
		return
	}
	if suppressed > 0 {
		args = append(args, "suppressed", suppressed)
	}
	l.Log(context.Background(), level, msg, args...)
}

// PerSource returns a Logger whose RateLimited has separate limits for source, and allows burst
// records at once. Anonymous callers must not be able to choose source freely.
func (l *Logger) PerSource(source string, burst int) *Logger {
	derived := *l
	derived.source = source
	derived.burst = burst
	return &derived
}

// Truncate limits text from the network to 512 bytes.
func Truncate(text string) string {
	const maxLen = 512
	if len(text) <= maxLen {
		return text
	}
	return strings.ToValidUTF8(text[:maxLen], "") + "…"
}

// TruncateStack limits a goroutine's stack trace to 16 KiB, which keeps the innermost frames.
func TruncateStack(stack []byte) string {
	const maxLen = 16 << 10
	return string(stack[:min(len(stack), maxLen)])
}

// maxIdleLimits is the number of limits above which the idle ones are discarded.
const maxIdleLimits = 1024

// rateLimiter allows one record per key per second, on average.
type rateLimiter struct {
	mu     sync.Mutex // guards limits
	limits map[limitKey]*limit
}

type limitKey struct{ msg, source string }

type limit struct {
	tokens     *rate.Limiter
	suppressed int // since the last allowed record
}

// allow reports whether a record may be logged now, and how many were suppressed since the last.
func (r *rateLimiter) allow(key limitKey, burst int, elapsed time.Duration) (suppressed int, ok bool) {
	// The limiters use the caller's clock, which may be fake. They only compare its readings.
	now := time.Unix(0, 0).Add(elapsed)

	r.mu.Lock()
	defer r.mu.Unlock()
	l := r.limits[key]
	if l == nil {
		if r.limits == nil {
			r.limits = map[limitKey]*limit{}
		} else if len(r.limits) >= maxIdleLimits {
			maps.DeleteFunc(r.limits, func(_ limitKey, l *limit) bool { return l.isIdle(now) })
		}
		l = &limit{tokens: rate.NewLimiter(rate.Every(time.Second), burst)}
		r.limits[key] = l
	}

	if !l.tokens.AllowN(now, 1) {
		l.suppressed++
		return 0, false
	}
	suppressed = l.suppressed
	l.suppressed = 0
	return suppressed, true
}

// isIdle reports whether the whole burst is available.
func (l *limit) isIdle(now time.Time) bool {
	return l.tokens.TokensAt(now) >= float64(l.tokens.Burst())
}
