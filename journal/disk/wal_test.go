package disk

import (
	"errors"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/understudy-rpc/understudy/journal"
)

// By default Pebble exits the process if it cannot close a log or create the next one.
func TestWALRotationErrorFailsJournalNotProcess(t *testing.T) {
	t.Parallel()
	for what, kind := range map[string]errorfs.OpKind{
		"create": errorfs.OpCreate, "sync": errorfs.OpFileSyncData,
	} {
		for _, d := range []journal.Durability{Async, Sync} {
			t.Run(what+" "+d.String(), func(t *testing.T) {
				t.Parallel()
				var fails atomic.Bool
				j, err := openIn(errorfs.Wrap(vfs.NewCrashableMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
					if fails.Load() && op.Kind == kind && strings.HasSuffix(op.Path, ".log") {
						return syscall.EIO
					}
					return nil
				})), d)
				must(t, err)
				must(t, j.Reset(testOwner, 1, nil))
				fails.Store(true)
				for range 2 * memTableSize() >> 20 {
					n := j.Append(make([]byte, 1<<20))
					j.RequestSync()
					if _, err = j.WaitDurable(t.Context(), n-1); err != nil {
						break
					}
				}
				if !errors.Is(err, syscall.EIO) {
					t.Errorf("WaitDurable = %v, want EIO", err)
				}
			})
		}
	}
}
