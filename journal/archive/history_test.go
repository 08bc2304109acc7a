package archive

import (
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/journaltest"
	"github.com/understudy-rpc/understudy/journal"
)

func TestRollbackStartsTimeline(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.add(3, time.Second)
		old := w.disks[0].Snapshot()
		w.add(5, 3*time.Second)
		w.stop(0)

		w.disks[0] = old
		w.Start(0)
		time.Sleep(15 * time.Second)
		check(t, w.AcceptStale())
		w.client = testpb.NewTestServiceClient(w.Dial("other"))
		w.add(10, 0) // reuses the order numbers
		time.Sleep(15 * time.Second)

		all := w.timelines(2)
		if _, err := Select(all, "", Point{}); !errors.Is(err, ErrAmbiguous) {
			t.Errorf("a rollback looks like a copy of the volumes, but the latest point needs no name: %v", err)
		}
		w.restore(all[0], Point{}, 8)
		w.restore(all[1], Point{}, 13)
	})
}

func TestEmptiedBucketGetsNewBase(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.add(2, 2*time.Second)
		w.bucket.objects.Clear()
		w.add(12, defaultAuditInterval/10)
		w.restore(w.timelines(1)[0], Point{}, w.count)
	})
}

func TestPromotedStateNeedsItsOwnBase(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 3)
		w.add(2, 2*time.Second)
		w.stop(2)
		w.StartRelease(2, release("tens"))
		w.AwaitInSync(3)
		w.add(1, 2*time.Second)
		before := Point{Time: time.Now().Add(-time.Second)}

		w.bucket.inject(refuseBases)
		check(t, w.Replica(2).Promote(t.Context(), true))
		time.Sleep(3 * time.Second)
		w.refuseExport(w.timelines(1)[0], Point{}, ErrNotArchived)

		w.bucket.inject(nil)
		w.add(1, 10*time.Second)
		timeline := w.timelines(1)[0]
		w.verify(timeline, 2)
		w.restore(timeline, before, 3)
		w.restore(timeline, Point{}, w.count)
	})
}

// The restored group has another etcd, which knows of no skip.
func TestRestoreSkipsOnlySkippedCall(t *testing.T) {
	inFakeTime(t, func(t *testing.T) {
		w := newWorld(t, 1, frequentAudits)
		w.add(2, 2*time.Second)
		b := w.journals[0].buffer.Load()
		store := w.Store().Client(w.Group())
		newestID := func() string {
			k := b.logState().last
			log, err := b.decode(nil, k-1, b.recordsFrom(k, 1)[0])
			check(t, err)
			mac := hmac.New(sha256.New, b.owner.Secret)
			_, _ = fmt.Fprintf(mac, "task call %d [%d %d]", k, log[0].First, log[0].Digest)
			return fmt.Sprintf("call-%d-%x", k, mac.Sum(nil)[:4])
		}

		// This skip is withdrawn before it has any effect.
		check(t, store.Skip(t.Context(), newestID(), true))
		time.Sleep(2 * time.Second)
		check(t, store.Skip(t.Context(), newestID(), false))

		// The replica dies before it logs the checksum, as if the handler had crashed it.
		w.add(1, 0)
		w.kill(0)
		check(t, store.Skip(t.Context(), newestID(), true))
		w.Start(0)
		w.add(1, 3*time.Second)

		// The audit must replace a deleted skip.
		w.bucket.deleteAll(skipPrefix)
		time.Sleep(repairTime)

		if skipped := w.restore(w.timelines(1)[0], Point{}, 3).Skipped; len(skipped) != 1 {
			t.Errorf("the skips are %v", skipped)
		}
	})
}

func TestJournalContract(t *testing.T) {
	t.Parallel()
	journaltest.Run(t, func(*testing.T) journaltest.Storage {
		d := fakedisk.NewUnlimited(journal.Sync, 0)
		return journaltest.Storage{Open: func() (journal.Journal, error) { return Wrap(d.Open(), new(bucket)) }}
	})
}
