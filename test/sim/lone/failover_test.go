package lone

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// A request to the store takes much longer than all other steps together, so the pause shows how
// many follow one another: one read, the election, and the eviction of the former primary.
func TestFailoverMakesThreeStoreRequests(t *testing.T) {
	const request = 40 * time.Millisecond

	for name, opts := range map[string][]replica.Option{"default": nil, "quorum": {replica.WithQuorumCommit()}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newGroup(t, opts...)
				write := g.caller(kind{method: "Write"})
				g.Store().SetLatency(request / 2)

				g.Crash(0)
				if pause := write(); pause/request != 3 {
					t.Errorf("the pause of %v had %d requests to the store, want 3", pause, pause/request)
				}
				g.Reap(0)
			})
		})
	}
}

func TestFailoverNeedsNoNewConnectionBetweenBackups(t *testing.T) {
	for name, disconnect := range map[string]func(*group){
		"reset": func(g *group) { g.Network().Reset("replica1", "replica2") },
		"replaced machine": func(g *group) {
			g.Network().HalfOpen("replica1", "replica2")
			g.Kill(2)
			g.Start(2)
			g.AwaitInSync(3)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newGroup(t)
				write := g.caller(kind{method: "Write"})
				dials := func() int {
					return g.Network().Dials(simnet.Link{From: "replica1", To: "replica2"}) +
						g.Network().Dials(simnet.Link{From: "replica2", To: "replica1"})
				}
				time.Sleep(time.Minute) // after a call, the backups' races would reconnect them too
				disconnect(g)
				time.Sleep(5 * time.Second)

				before := dials()
				g.Crash(0)
				write()
				time.Sleep(time.Second) // a request on a dead connection would time out
				if n := dials() - before; n != 0 {
					t.Errorf("the backups dialed each other %d times during the failover, want 0", n)
				}
				g.Reap(0)
			})
		})
	}
}

// A logBuffer collects the logs of all replicas.
type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

// has reports whether one replica has logged the message.
func (b *logBuffer) has(name, message string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	for line := range strings.Lines(b.text.String()) {
		if strings.Contains(line, " replica="+name) && strings.Contains(line, message) {
			return true
		}
	}
	return false
}

// In a rolling upgrade, the stream of the other backup has usually begun with its join.
func TestBackupThatHasJustJoinedFollowsAHandoverWithoutAPing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var logs logBuffer
		g := newGroup(t, replica.WithLogger(slog.New(slog.NewTextHandler(&logs, nil))))
		write := g.caller(kind{method: "Write"})

		// The successor's Prepare reaches the other backup before the end of its stream does.
		g.Network().Slow(simnet.Link{From: "replica0", To: "replica2"}, 20*time.Millisecond)
		if err := g.Replica(0).Handover(t.Context(), "replica1"); err != nil {
			t.Fatal(err)
		}
		write()

		const suspicion = "lost connection to primary"
		if !logs.has("replica1", suspicion) {
			t.Fatalf("the successor has not logged %q, so this test cannot detect a ping", suspicion)
		}
		if logs.has("replica2", suspicion) {
			t.Error("the other backup has suspected its new primary")
		}
	})
}

func TestStopDoesNotWaitForAHandshake(t *testing.T) {
	for _, port := range []string{"client", "peer"} {
		for i, role := range []string{"primary", "backup"} {
			t.Run(fmt.Sprintf("%s port of a %s", port, role), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					g := newGroup(t)
					r := g.View().Replicas[i]
					addr := map[string]string{"client": r.Addr, "peer": r.PeerAddr}[port]
					silent, err := g.Network().Dialer("scanner")(t.Context(), addr)
					if err != nil {
						t.Fatal(err)
					}
					defer silent.Close()
					time.Sleep(time.Second)

					ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
					defer cancel()
					if err := g.Replica(i).Stop(ctx); err != nil {
						t.Errorf("Stop = %v", err)
					}
					if err := g.AwaitExit(i); err != nil {
						t.Errorf("Serve = %v", err)
					}
				})
			})
		}
	}
}
