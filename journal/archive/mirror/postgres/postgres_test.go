package postgres

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/logs"
)

// slowWriter takes a moment for each write, as a busy reader of the log does.
type slowWriter struct{ lines chan string }

func (w slowWriter) Write(p []byte) (int, error) {
	time.Sleep(closeTimeout / 10)
	w.lines <- string(p)
	return len(p), nil
}

// A program exits right after Close, so a record that is still queued would be lost.
func TestCloseWaitsForTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		out := slowWriter{lines: make(chan string, 1)}
		s := &sink{log: logs.New(slog.New(slog.NewTextHandler(out, nil)))}

		s.log.Warn("the last warning")
		check(t, s.Close())

		if len(out.lines) == 0 {
			t.Error("Close has returned before the warning was written")
		}
		if line := <-out.lines; !strings.Contains(line, "the last warning") {
			t.Errorf("got the line %q", line)
		}
	})
}

// blockedWriter returns from a write only after done is closed, like a pipe that nobody reads.
type blockedWriter struct{ done <-chan struct{} }

func (w blockedWriter) Write(p []byte) (int, error) {
	<-w.done
	return len(p), nil
}

func TestBlockedLogDelaysCloseOnlyBriefly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		out := blockedWriter{done: t.Context().Done()}
		s := &sink{log: logs.New(slog.New(slog.NewTextHandler(out, nil)))}
		s.log.Warn("the last warning")

		began := time.Now()
		check(t, s.Close())
		if took := time.Since(began); took != closeTimeout {
			t.Errorf("Close took %v, want %v", took, closeTimeout)
		}
	})
}
