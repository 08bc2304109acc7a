package logs

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// RateLimited logs each msg at most once per second, so that clients and peers cannot flood the
// log. The next record includes the number of suppressed ones.
func (l *Logger) RateLimited(now time.Duration, level slog.Level, msg string, args ...any) {
	suppressed, ok := l.limiter.allow(msg, now)
	if !ok {
		return
	}
	if suppressed > 0 {
		args = append(args, "suppressed", suppressed)
	}
	l.Log(context.Background(), level, msg, args...)
}

// rateLimiter allows one record per message per second.
type rateLimiter struct {
	mu       sync.Mutex // guards messages
	messages map[string]*messageLimit
}

type messageLimit struct {
	next       time.Duration
	suppressed int // since the last allowed record
}

// allow reports whether msg may be logged now, and how often it was suppressed since the last time.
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
