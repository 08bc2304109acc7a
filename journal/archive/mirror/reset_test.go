package mirror

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/archive"
)

func TestMovedArchiveLosesAndRepeatsNoHistory(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBaseInterval(2*time.Second))
		p := w.start()
		w.add(5)
		w.expect(0)
		p.stop()

		w.kill(0)
		old := w.bucket
		w.bucket = new(bucket)
		w.Start(0)
		w.addBases(3)

		w.start().stop()
		w.expect(1)
		w.expectHistory(35, 0)

		// A rollback of the mirror's configuration must not delete the history since the move.
		w.startWith(old, w.service.release("1")).expectWait("ends before the sink's position")
		w.expectHistory(35, 0)
	})
}

// During a rolling change of the location, successive primaries can alternate between two archives.
func TestAbandonedMoveOfTheArchiveLosesNoHistory(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBaseInterval(2*time.Second))
		p := w.start()
		old, next := w.bucket, new(bucket)
		moveTo := func(b *bucket) {
			w.kill(0)
			w.bucket = b
			w.Start(0)
			w.add(1)
			time.Sleep(settle)
		}

		moveTo(next)
		moveTo(old)
		w.addBases(3)
		w.expectHistory(32, 0)
		p.stop()

		moveTo(next)
		w.start().stop()
		w.expectHistory(33, 0)
	})
}

func TestResetTakesTheOldestBaseAfterAHole(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBaseInterval(2*time.Second))
		w.start().stop()
		known := len(w.bucket.segments())
		w.addBases(4)
		w.bucket.objects.Delete(w.bucket.segments()[known])

		w.start().stop()
		w.expect(1)
		if got := len(w.sink.history); got < 30 {
			t.Errorf("the history has %d changes, want at least the 30 after the first minute", got)
		}
	})
}

func TestResetSkipsNoTimeline(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBuffer(16<<10))
		w.start().stop()
		for range 2 {
			w.bucket.refusePut.Store(true)
			w.add(50)
			w.bucket.refusePut.Store(false)
			time.Sleep(time.Minute)
			w.add(3)
			time.Sleep(settle)
		}

		w.start().stop()
		w.expect(2)
		timelines, err := (&archive.Reader{Store: w.bucket}).Timelines(t.Context(), w.Group())
		check(t, err)
		if !slices.ContainsFunc(w.sink.history, func(c pastChange) bool { return c.at.Timeline == timelines[1].Name }) {
			t.Error("the history lacks the changes between the two gaps")
		}
	})
}

func TestEmptySinkAfterAnAcceptedRestore(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1)
		file, err := w.SaveSnapshot()
		check(t, err)
		w.restore(file)
		w.add(1)
		time.Sleep(settle)

		text := fmt.Sprint(<-w.start().done)
		if !strings.Contains(text, "-mirror-accept") || strings.Contains(text, "delete") {
			t.Errorf("got %q, want only the advice to accept the group", text)
		}

		// A running mirror knows the accepted group, even if its position is deleted.
		w.start(WithAcceptedGroup(w.View().Group.ID)).stop()
		w.start()
		w.sink.inspect(func() { w.sink.position = Position{} })
		w.expect(1)
	})
}

func TestErrorsOfARestartNameARemedy(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBaseInterval(2*time.Second))
		w.add(3)
		time.Sleep(settle)
		w.start().stop()
		w.startWith(w.bucket, counter{step: 10}.release("2")).expectExit(ErrRelease, "force a reset")

		w.addBases(1)
		w.start().stop()
		incompatible := w.service.release("3")
		incompatible.Tables = []understudy.Declaration{understudy.NewTable[*wrapperspb.StringValue]("counts"), events}
		w.startWith(w.bucket, incompatible).expectExit(ErrRelease, `of version "1" (build`)
	})
}
