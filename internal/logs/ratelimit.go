package logs

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// Rarely logs a line about what others have caused, unless one of its kind, which msg names, was
// logged less than a second ago: so nobody fills a log. The next one says how many were left out.
func (l *Logger) RateLimited(now time.Duration, level slog.Level, msg string, args ...any) {
	suppressed, ok := l.limiter.allow(msg, now)
	if !ok {
		return
	}
	if suppressed > 0 {
		args = append(args, "leftOut", suppressed)
	}
	l.Log(context.Background(), level, msg, args...)
}

// rareLines lets one line of a kind through in each second.
type rateLimiter struct {
	mu       sync.Mutex // guards kinds
	messages map[string]*messageLimit
}

type messageLimit struct {
	next       time.Duration
	suppressed int // since the last line
}

// next says whether a line of a kind may be logged now, and how many were left out since the last
// one.
func (r *rateLimiter) allow(msg string, now time.Duration) (suppressed int, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	l := r.messages[msg]
	if l == nil {
		if r.messages == nil {
			r.messages = map[string]*messageLimit{}
		}
		l = &messageLimit{next: now}
		r.messages[msg] = l
	}
	if now < l.next {
		l.suppressed++
		return 0, false
	}
	suppressed = l.suppressed
	l.next, l.suppressed = now+time.Second, 0
	return suppressed, true
}
