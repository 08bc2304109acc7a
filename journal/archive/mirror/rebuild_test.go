package mirror

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/journal/archive"
)

// bases returns the names of all bases, oldest first.
func (b *bucket) bases() (names []string) {
	for name := range b.objects.Range {
		if strings.Contains(name.(string), "/base/") {
			names = append(names, name.(string))
		}
	}
	slices.Sort(names)
	return names
}

// hide deletes objects, and returns a function that copies them back.
func (b *bucket) hide(names ...string) (copyBack func()) {
	hidden := map[string]any{}
	for _, name := range names {
		hidden[name], _ = b.objects.LoadAndDelete(name)
	}

	return func() {
		for name, data := range hidden {
			b.objects.Store(name, data)
		}
	}
}

// addBase makes ten calls, waits for a base at the last one, and returns their segments.
func (w *world) addBase() (segments []string) {
	known := w.bucket.segments()
	w.addBases(1)
	return slices.DeleteFunc(w.bucket.segments(), func(name string) bool { return slices.Contains(known, name) })
}

// Only a base after the last hole helps, and only once it is intact. The group is down meanwhile,
// so that it repairs nothing.
func TestRebuildWaitsForAnIntactBaseAfterTheLastHole(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBaseInterval(2*time.Second))
		p := w.start()
		known := len(w.bucket.bases())
		var holes []string
		for range 2 {
			holes = append(holes, w.addBase()[1])
		}
		p.stop()

		// The sink lacks these calls, and no base has them.
		w.add(3)
		time.Sleep(settle)
		w.kill(0)

		bases := w.bucket.bases()[known:]
		if len(bases) != 2 {
			t.Fatalf("got the bases %q, want one after each hole", bases)
		}
		w.bucket.hide(holes...)
		w.bucket.damage(bases[1])
		addFirst, addSecond := w.bucket.hide(bases[0]), w.bucket.hide(bases[1])

		p = w.start()
		p.expectWait(holes[0])
		addFirst()
		p.expectWait(holes[1])
		addSecond()
		p.expectWait(holes[1])
		w.expectHistory(20, 0)

		w.bucket.damage(bases[1]) // repairs it
		w.expect(0)
		w.expectHistory(23, 0)
	})
}

// A log whose end has been deleted stops the rebuilding too, but causes no error. In an idle group,
// the sink would keep an excluded table while the mirror looks healthy.
func TestRewriteContinuesFromABaseAfterTheEndOfTheLog(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newWorld(t, 1, archive.WithBaseInterval(2*time.Second))
		p := w.start()
		known := len(w.bucket.bases())
		segments := w.addBase()
		p.stop()
		w.kill(0)

		w.bucket.hide(segments...)
		addBase := w.bucket.hide(w.bucket.bases()[known:]...)
		w.start(ExcludeTables("counts"))
		time.Sleep(settle)
		w.expectHistory(10, 0)

		addBase()
		time.Sleep(2 * baseCheckInterval)
		w.expectHistory(10, 1)
	})
}
