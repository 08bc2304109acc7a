package understudytest_test

import (
	"context"
	"crypto/rand"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func recordNote(ctx context.Context, n *notes, text string) (string, error) {
	return rand.Text(), n.record(ctx, text)
}

func TestRecordedWritesReachPassiveBackups(t *testing.T) {
	for name, standby := range map[string]replica.Standby{"warm": replica.Warm, "cold": replica.Cold} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := startNotes(t, recordNote, understudytest.LogReplay(1<<20),
					understudytest.ReplicaOptions(replica.WithPrimaryOnly(addNote), replica.WithPassive(standby)))
				for _, text := range []string{"a", "b", "c"} {
					g.mustCall(addNote, text)
					g.restart(g.Primary())
				}
				if got := g.mustCall(listNotes, ""); got != "abc" {
					t.Errorf("state is %q, want abc", got)
				}
			})
		})
	}
}

// The last joiners replay a log that has entries from before and after each recovery.
func TestRecordedWritesSpanRecoveries(t *testing.T) {
	for name, durability := range map[string]journal.Durability{"sync": journal.Sync, "async": journal.Async} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := startNotes(t, recordNote, primaryOnlyNotes, understudytest.LogReplay(1<<20),
					understudytest.Journals(durability))
				for _, text := range []string{"a", "b"} {
					g.mustCall(addNote, text)
					time.Sleep(2 * time.Second) // an asynchronous journal flushes meanwhile
					g.PowerCut(0, 1, 2)
					for i := range 3 {
						g.Start(i)
					}
					g.Primary()
					g.AwaitInSync(3)
					g.conn = g.Dial("client-" + text)
				}
				g.mustCall(addNote, "c")
				g.restart(g.Primary())
				g.wantEverywhere("abc")
			})
		})
	}
}
