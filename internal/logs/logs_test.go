package logs

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// sink is a slog.Handler that calls a test hook and then records the line.
type sink struct {
	hook  func(message string)
	with  string
	lines *[]string
	mu    *sync.Mutex // guards lines
}

func newSink(on func(string)) *sink {
	return &sink{hook: on, lines: new([]string), mu: new(sync.Mutex)}
}

func (s *sink) Enabled(_ context.Context, l slog.Level) bool { return l >= slog.LevelInfo }
func (s *sink) WithGroup(string) slog.Handler                { return s }
func (s *sink) WithAttrs(attrs []slog.Attr) slog.Handler {
	derived := *s
	derived.with += fmt.Sprint(attrs)
	return &derived
}

func (s *sink) Handle(_ context.Context, r slog.Record) error {
	if s.hook != nil {
		s.hook(r.Message)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	text := r.Message + s.with
	r.Attrs(func(a slog.Attr) bool { text += " " + a.String(); return true })
	*s.lines = append(*s.lines, text)
	return nil
}

func (s *sink) got() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(*s.lines)
}

func (s *sink) expect(t *testing.T, lines ...string) {
	t.Helper()
	synctest.Wait()
	if got := s.got(); !slices.Equal(got, lines) {
		t.Errorf("got %q, want %q", got, lines)
	}
}

func TestRecordsAreHandledInOrder(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newSink(nil)
		l := New(slog.New(s))
		other := l.With("a", 1)
		l.Info("one", "n", 1)
		other.Warn("two")
		l.Debug("below the handler's level")
		other.With("b", 2).Error("three")
		s.expect(t, "one n=1", "two[a=1]", "three[a=1][b=2]")
	})
}

// The user's handler may acquire a lock that is held during the logging call.
func TestLoggingUnderALock(t *testing.T) {
	t.Parallel()
	var mu sync.Mutex
	s := newSink(func(string) { mu.Lock(); defer mu.Unlock() })
	l := New(slog.New(s))
	mu.Lock()
	l.Info("locked")
	mu.Unlock()
	l.Flush(10 * time.Second)
	if got := s.got(); len(got) != 1 {
		t.Errorf("got %q, want one line", got)
	}
}

// Records that overflow the queue are dropped, and their count is logged at the gap.
func TestBlockedHandlerDoesNotBlockLogging(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		unblock := make(chan struct{})
		s := newSink(func(string) { <-unblock })
		l := New(slog.New(s))
		l.Info("blocks")
		synctest.Wait()
		for range maxQueued + 5 {
			l.Info("waits")
		}
		began := time.Now()
		l.Flush(100 * time.Millisecond)
		if passed := time.Since(began); passed != 100*time.Millisecond {
			t.Errorf("Flush took %v, want 100ms", passed)
		}
		close(unblock)
		synctest.Wait()
		l.Info("after")
		synctest.Wait()
		got := s.got()
		if len(got) != 1+maxQueued+2 || !strings.HasSuffix(got[1+maxQueued], "lines=5") || got[2+maxQueued] != "after" {
			t.Errorf("got %d lines ending in %q, want 5 reported as dropped", len(got), got[max(len(got)-3, 0):])
		}
	})
}

func TestHandlerPanicDropsOnlyThatRecord(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newSink(func(m string) {
			switch m {
			case "panics":
				panic(m)
			case "exits":
				runtime.Goexit()
			}
		})
		l := New(slog.New(s))
		for _, m := range []string{"one", "panics", "two", "exits", "three"} {
			l.Info(m)
			l.Flush(time.Second)
		}
		const lost = "dropped log lines: handler is too slow or panicked lines=1"
		s.expect(t, "one", lost, "two", lost, "three")
	})
}

// A panic while reporting dropped records must not cause an endless loop of reports.
func TestHandlerThatAlwaysPanics(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for _, end := range []func(string){func(m string) { panic(m) }, func(string) { runtime.Goexit() }} {
			l := New(slog.New(newSink(end)))
			l.Info("one")
			l.Flush(time.Second)
		}
	})
}

func TestDiscardingLoggerDoesNotAllocate(t *testing.T) {
	for _, l := range []*Logger{New(nil), New(slog.New(slog.DiscardHandler)).With("a", 1)} {
		if n := testing.AllocsPerRun(10, func() { l.Info("discarded") }); n > 0 {
			t.Errorf("got %v allocations, want 0", n)
		}
		l.Flush(time.Hour)
	}
}

// LastWarning works even if the logger discards its records.
func TestLastWarning(t *testing.T) {
	t.Parallel()
	for _, user := range []*slog.Logger{nil, slog.New(newSink(func(string) {}))} {
		l := New(user)
		if at, text := l.LastWarning(); text != "" || !at.IsZero() {
			t.Errorf("initial LastWarning = %q at %v, want none", text, at)
		}
		began := time.Now()
		l.With("replica", "a").Warn("join failed", "err", errors.New("timeout"), "stack", "goroutine 1")
		l.Info("joined")
		if at, text := l.LastWarning(); text != "join failed err=timeout" || at.Before(began) {
			t.Errorf("LastWarning = %q at %v, want the join failure", text, at)
		}
		l.Error(strings.Repeat("ä", maxWarningLen))
		if _, text := l.LastWarning(); text != strings.Repeat("ä", maxWarningLen/2) {
			t.Errorf("long warning has %d bytes, want it truncated to maxWarningLen", len(text))
		}
	}
}

func TestLastWarningSkipsFaultsThatHaveEnded(t *testing.T) {
	t.Parallel()
	l := New(nil)
	l.Error("panicked")
	l.During(StateFull).Error("full")
	l.During(Outage).With("replica", "a").Warn("cannot join")

	for want, current := range map[string][]Fault{
		"cannot join": {StateFull, Outage},
		"full":        {StateFull},
		"panicked":    nil,
	} {
		if _, got := l.LastWarning(current...); got != want {
			t.Errorf("LastWarning(%v) = %q, want %q", current, got, want)
		}
	}
}

func TestStoreChoosesTheFaultOfItsWarnings(t *testing.T) {
	t.Parallel()
	replica := New(nil)
	store := New(replica.Logger)
	store.Warn("malformed key")
	store.During(Outage).Warn("watch failed")

	for want, current := range map[string][]Fault{"watch failed": {Outage}, "malformed key": nil} {
		if _, got := replica.LastWarning(current...); got != want {
			t.Errorf("LastWarning(%v) = %q, want %q", current, got, want)
		}
	}
}

func TestPruningRemovesOnlyWarningsThatHaveEnded(t *testing.T) {
	t.Parallel()
	l := New(nil)
	l.During(StateFull).Error("full")
	l.During(Outage).Warn("cannot join")

	for i, want := range []string{"cannot join", "full"} {
		l.PruneWarnings([]Fault{StateFull})
		if _, got := l.LastWarning(StateFull, Outage); got != want {
			t.Errorf("LastWarning after %d calls = %q, want %q", i+1, got, want)
		}
	}
}
