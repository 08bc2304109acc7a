package replica_test

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// callbackHandler is a slog.Handler that calls the function from every method.
type callbackHandler func()

func (f callbackHandler) Enabled(context.Context, slog.Level) bool  { f(); return true }
func (f callbackHandler) Handle(context.Context, slog.Record) error { f(); return nil }
func (f callbackHandler) WithAttrs([]slog.Attr) slog.Handler        { f(); return f }
func (f callbackHandler) WithGroup(string) slog.Handler             { f(); return f }
func callbackLoggers(f func()) (replica.Option, transport.Option) {
	l := slog.New(callbackHandler(f))
	return replica.WithLogger(l), transport.WithLogger(l)
}

// A log handler that calls Status or Stats, blocks indefinitely, or panics must not disrupt joins,
// calls, handover or shutdown.
func TestLogHandlerMayReenterBlockOrPanic(t *testing.T) {
	t.Parallel()
	for name, how := range map[string]func(ask func(), over chan struct{}){
		"reenters": func(ask func(), _ chan struct{}) { ask() },
		"blocks":   func(_ func(), over chan struct{}) { <-over },
		"panics":   func(func(), chan struct{}) { panic("injected log failure") },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				over := make(chan struct{})
				t.Cleanup(func() { close(over) })
				var replicas [3]atomic.Pointer[replica.Replica]
				var m transport.Monitor
				var lines atomic.Int64
				onReplica, onClient := callbackLoggers(func() {
					lines.Add(1)
					how(func() {
						for i := range replicas {
							if r := replicas[i].Load(); r != nil {
								_ = r.Status()
							}
						}
						_ = m.Stats()
					}, over)
				})
				p := newTestEnv(t)
				for i, host := range []string{"a", "b", "c"} {
					r, _ := p.start(host, &recorder{}, onReplica)
					replicas[i].Store(r)
					waitFor(t, "replica", func() bool { return inSync(r) })
				}
				conn := p.dial("client", onClient, transport.WithMonitor(&m))
				mustWrite(t, conn, "first")
				start := time.Now()
				if err := replicas[0].Load().Stop(t.Context()); err != nil {
					t.Error(err)
				}
				if took := time.Since(start); took > time.Second {
					t.Errorf("Stop took %v, want at most 1s", took)
				}
				mustWrite(t, conn, "second")
				start = time.Now()
				_ = conn.Close()
				if took := time.Since(start); took > time.Second {
					t.Errorf("Close took %v, want at most 1s", took)
				}
				if lines.Load() == 0 {
					t.Error("nothing was logged")
				}
			})
		})
	}
}
