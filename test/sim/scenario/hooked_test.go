package scenario

import (
	"context"
	"io"
	"log/slog"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// hooked is a ledger whose methods a test can override.
type hooked struct {
	ledger
	host     int
	handle   func(ctx context.Context, name string) (int64, error)
	onRead   func(ctx context.Context)
	snapshot func() (func(io.Writer) error, error)
	restore  func(io.Reader) error
}

func (h *hooked) add(ctx context.Context, name string) (int64, error) {
	if h.handle != nil {
		return h.handle(ctx, name)
	}
	return h.ledger.add(ctx, name)
}

func (h *hooked) get(ctx context.Context) int64 {
	if h.onRead != nil {
		h.onRead(ctx)
	}
	return h.ledger.get(ctx)
}

func (h *hooked) Snapshot() (func(io.Writer) error, error) {
	if h.snapshot != nil {
		return h.snapshot()
	}
	return h.ledger.Snapshot()
}

func (h *hooked) Restore(r io.Reader) error {
	if h.restore != nil {
		return h.restore(r)
	}
	return h.ledger.Restore(r)
}

// registerHooked calls change on each new service before it serves. hooked.host counts process
// starts, so it equals the replica's index unless replicas restart.
func registerHooked(change func(*hooked)) registerState {
	next := 0
	return func(s grpc.ServiceRegistrar) replica.Snapshotter {
		h := &hooked{host: next}
		next++
		change(h)
		s.RegisterService(&counterDesc, h)
		return h
	}
}

// logRecorder collects log output for assertions.
type logRecorder struct {
	mu sync.Mutex
	b  strings.Builder
}

func (l *logRecorder) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(b)
}

// option returns the option that sends a cluster's logs to l.
func (l *logRecorder) option() understudytest.Option {
	return understudytest.Logger(slog.New(slog.NewTextHandler(l, nil)))
}

// lines returns the log lines that contain all the given strings.
func (l *logRecorder) lines(words ...string) (found []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
next:
	for line := range strings.Lines(l.b.String()) {
		for _, w := range words {
			if !strings.Contains(line, w) {
				continue next
			}
		}
		found = append(found, line)
	}
	return found
}

// want fails the test unless a log line contains all the given strings.
func (l *logRecorder) want(t *testing.T, words ...string) {
	t.Helper()
	if len(l.lines(words...)) == 0 {
		t.Errorf("the log has no line with %q", words)
	}
}

// wantNone fails the test if a log line contains any of the given strings.
func (l *logRecorder) wantNone(t *testing.T, phrases ...string) {
	t.Helper()
	for _, phrase := range phrases {
		if lines := l.lines(phrase); len(lines) > 0 {
			t.Errorf("unexpected log line: %s", lines[0])
		}
	}
}

// registerState registers a service with its own snapshots.
type registerState = func(grpc.ServiceRegistrar) replica.Snapshotter
