package mirror

import (
	"path"
	"strings"
	"testing"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"

	"github.com/understudy-rpc/understudy/journal/archive"
)

// auditInterval is the archive's default.
const auditInterval = 3 * time.Minute

// copyVolumes copies the disk and the election store of a group of one replica. The returned
// function starts a second group from the copy with the same archive, makes a call, and kills it.
func (w *world) copyVolumes() (runCopy func()) {
	clone := &world{t: w.t, bucket: w.bucket, service: w.service, replicas: 1}
	clone.newCluster()
	clone.disks[0] = w.disks[0].Snapshot()
	clone.Store().Restore(w.Store().Backup())

	return func() {
		clone.Start(clone.AddReplica())
		check(w.t, clone.Replica(0).Ready(w.t.Context()))
		clone.client = testpb.NewTestServiceClient(clone.Dial("copy"))
		clone.add(1)
		time.Sleep(2 * settle)
		clone.kill(0)
	}
}

// rollBack makes 5 calls that survive and 30 that a group of one replica then loses with its disk.
// It accepts the loss, and makes one more call.
func (w *world) rollBack() {
	w.add(5)
	old := w.disks[0].Snapshot()
	w.addBases(3)
	w.Stop(0) // records the end of the log, so that the replica detects the loss
	w.disks[0].Crash()

	w.disks[0] = old
	w.Start(0)
	time.Sleep(settle)
	check(w.t, w.AcceptStale())

	w.client = testpb.NewTestServiceClient(w.Dial("other"))
	w.add(1)
	time.Sleep(settle)
}

func TestCopyOfTheVolumesDeletesNoHistoryThatTheArchiveLacks(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBaseInterval(2*time.Second), archive.WithRetention(time.Minute))
		p := w.start()
		w.add(5)
		runCopy := w.copyVolumes()
		w.addBases(3)

		runCopy()
		w.expectHistory(35, 0)
		p.expectWait(errUnrecoverable.Error())

		// The mirror keeps following production, also into the timeline that its audit starts.
		w.add(2)
		w.expect(0)
		time.Sleep(auditInterval)
		w.add(3)
		w.expect(1)
		w.expectHistory(40, 0)
	})
}

// This follows "Recover the history" in docs/operations/runbooks/mirror.md.
func TestHistoryIsRecoverableAfterACopyOfTheVolumes(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBaseInterval(2*time.Second))
		p := w.start()
		w.add(5)
		runCopy := w.copyVolumes()
		w.addBases(3)

		runCopy()
		time.Sleep(auditInterval)
		w.add(5)
		w.expect(2)
		p.stop()

		timelines, err := (&archive.Reader{Store: w.bucket}).Timelines(t.Context(), w.Group())
		check(t, err)
		ofProduction := path.Join(w.Group(), timelines[0].Name)
		ofCopy := path.Join(w.Group(), timelines[1].Name)
		temporary := new(bucket)
		for name, data := range w.bucket.objects.Range {
			switch {
			case strings.HasPrefix(name.(string), ofProduction):
				temporary.objects.Store(name, data)
			case strings.HasPrefix(name.(string), ofCopy):
				w.bucket.objects.Delete(name)
			}
		}

		w.sink.position = Position{}
		w.startWith(temporary, w.service.release("1"), WithHistory(time.Hour)).stop()
		w.start()
		w.expect(4)
		w.expectHistory(40, 0)
	})
}

// The restarted primary starts a timeline after the copy's, so its audits find no other writer.
// The gap is then the only alert that leads an operator to the mirror's lost history.
func TestRestartAfterACopyOfTheVolumesReportsAGap(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBaseInterval(2*time.Second))
		w.add(5)
		runCopy := w.copyVolumes()
		w.addBases(3)

		runCopy()
		w.kill(0)
		w.Start(0)
		w.add(1)
		time.Sleep(auditInterval)

		if s := w.Replica(0).Status().Archive; s.Gaps != 1 {
			t.Errorf("the archive's status is %+v, want one gap", s)
		}
	})
}

func TestAcceptedLossWithinTheRetentionNeedsNoOperator(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBaseInterval(2*time.Second))
		w.start()
		w.rollBack()
		w.expect(1)
		w.expectHistory(6, 0)
	})
}

func TestAcceptedLossBeyondTheRetentionNeedsAForcedReset(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBaseInterval(2*time.Second), archive.WithRetention(time.Minute))
		p := w.start()
		w.rollBack()
		p.expectWait(errUnrecoverable.Error())
		w.expectHistory(35, 0)

		w.sink.inspect(func() { w.sink.position = Position{} })
		w.expect(1)
	})
}
