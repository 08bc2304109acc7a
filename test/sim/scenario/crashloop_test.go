package scenario

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/wrapperspb"

	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// supervise restarts crashed replicas until done returns true.
func (g *scriptGroup) supervise(what string, done func() bool) {
	g.t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); !done(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			g.t.Fatalf("timed out waiting for %s", what)
		}
		acceptReplays(g.Cluster, 0, 1)
		for i := range g.crashed {
			if g.crashed[i].Load() {
				g.kill(i)
				g.start(i)
			}
		}
	}
}

// skipPoison waits until a replica reports a poison entry (a log entry that crashes it on every
// replay), and skips that entry as an operator would.
func (g *scriptGroup) skipPoison(kind, method string) {
	g.t.Helper()
	var s replica.Status
	g.supervise("a poison entry", func() bool {
		s = g.Replica(0).Status()
		if s.Poison.ID == "" {
			s = g.Replica(1).Status()
		}
		return s.Poison.ID != ""
	})
	if !strings.HasPrefix(s.Poison.ID, kind) || s.Poison.Method != method ||
		!strings.Contains(s.NotReadyReason, s.Poison.ID) {
		g.t.Errorf("the replica reports %+v and %q, want a %s of %s", s.Poison, s.NotReadyReason, kind, method)
	}
	if err := g.Store().Client("test").Skip(g.t.Context(), s.Poison.ID, true); err != nil {
		g.t.Fatal(err)
	}
}

func (g *scriptGroup) isReady() bool {
	return g.Replica(0).Status().NotReadyReason == "" && g.Replica(1).Status().NotReadyReason == ""
}

func TestCrashLoopIsReportedAndSkipped(t *testing.T) {
	for _, tc := range []struct {
		name, kind, method string
		poison             func(*scriptGroup)
		items              string
	}{
		{"after a side effect", "call", scriptRun, func(g *scriptGroup) { g.begin("once:x die") }, "a z"},
		{"timer", "timer", laterMethod, func(g *scriptGroup) { g.run("timer:die timer:go:add:b") }, "a b z"},
		// The second side effect makes the first one's result durable. After the skip, the side
		// effect in the stream's cleanup must not receive that result.
		{"stream", "call", scriptOpen, func(g *scriptGroup) { g.openStream("once:b", "once:x once:y die") }, "a b z"},
	} {
		for mode, opts := range map[string][]replica.Option{
			"active": nil, "warm": {replica.WithPassive(replica.Warm)}, "cold": {replica.WithPassive(replica.Cold)},
		} {
			t.Run(tc.name+"/"+mode, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					g := newScriptGroup(t, nil, disks.Sync, opts...)
					g.run("add:a")
					tc.poison(g)
					g.skipPoison(tc.kind, tc.method)
					g.supervise("both replicas", g.isReady)
					g.run("add:z")
					g.restart() // the skip also applies to later replays
					g.wantItems(tc.items)
					g.kill(g.Primary())
					g.wantItems(tc.items)
				})
			})
		}
	}
}

func TestCrashLoopInRecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		g.run("add:a")
		g.openStream("once:b")
		g.begin("once:x die")
		g.startRecovery()
		g.skipPoison("call", scriptRun)
		g.finishRecovery()
		g.wantItems("a b")
	})
}

// The called group must not mistake the next call for a duplicate of the skipped entry's call.
func TestSkipAfterNestedCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		back := newScriptGroup(t, nil, disks.Sync)
		front := newScriptGroup(t, back, disks.Sync)
		front.run("call:add:a")
		front.begin("call:add:b die")
		front.skipPoison("call", scriptRun)
		front.supervise("both replicas", front.isReady)
		front.run("call:add:c")
		back.wantItems("a b c")
	})
}

func TestKillsDuringOneEntryNeedNoOperator(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		g.begin("once:a")
		for range 4 {
			g.keys.Clear()
			g.restart()
			g.supervise("the side effect", func() (started bool) {
				for range g.keys.Range {
					started = true
				}
				return started
			})
		}
		g.wantItems("a")
	})
}

func TestCrashLoopOfOneBackupNeedsNoOperator(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		g.run("once:a die:1")
		g.supervise("the backup", func() bool { return !g.crashed[1].Load() && g.isReady() })
		g.kill(0)
		g.wantItems("a")
	})
}

// The calls at the start of a long log share one crash record until a process dies among them.
func TestCrashLoopEarlyInALongLogIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		g.code.Store(wrapperspb.String("add:a"))
		g.run("code")
		conn := g.dial()
		for range 1100 {
			if _, err := runScript(conn, time.Minute, ""); err != nil {
				t.Fatal(err)
			}
		}
		g.restart()
		g.supervise("both replicas", g.isReady)
		g.kill(0, 1)
		j := g.disks[0].Open()
		if record := j.CrashRecord(); len(record) > 0 {
			t.Errorf("a complete replay has left the crash record %q", record)
		}
		g.closeDisks(0)
		g.code.Store(wrapperspb.String("die"))
		g.Start(0)
		g.Start(1)
		g.skipPoison("call", scriptRun)
	})
}

// A record that outlives the replay would make the next restart execute its calls one at a time.
func TestReplayThatEndsWithoutCallsLeavesNoCrashRecord(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		g.run("add:a")
		for g.Replica(0).Status().Ordered < 1100 {
			conn := g.dial()
			// The call is rejected, but the session has two entries.
			err := conn.Invoke(t.Context(), scriptRun+"Missing", new(script), new(script))
			wantCode(t, "an unknown method", err, codes.Unimplemented)
			mustSucceed(t, conn.Close())
			if t.Failed() || g.clients > 1100 {
				t.Fatal("the sessions have not filled the log")
			}
		}
		g.restart()
		g.supervise("both replicas", g.isReady)
		g.run("add:b")
		g.AwaitExecuted()
		g.kill(0, 1)
		if record := g.disks[0].Open().CrashRecord(); len(record) > 0 {
			t.Errorf("got the crash record %q, want none", record)
		}
		g.closeDisks(0)
	})
}
