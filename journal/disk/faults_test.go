package disk

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/journaltest"
)

var testOwner = journal.Owner{Group: 7, Service: "greeter", Replica: "a", Secret: []byte("secret")}

const testDir = "/journal"

// every is which share of the cases a test takes: one in UNDERSTUDY_EVERY. make flips takes all.
func testStride(t *testing.T) int {
	s := os.Getenv("UNDERSTUDY_EVERY")
	if s == "" {
		return 13
	}
	n, err := strconv.Atoi(s)
	if err != nil || n < 1 {
		t.Fatalf("UNDERSTUDY_EVERY=%q", s)
	}
	return n
}

func openIn(fs vfs.FS, d journal.Durability) (*Journal, error) {
	return open(directory{fs, testDir}, d, 0)
}

// checked opens what a crash has left, and says what is wrong with it. It goes on from there, and
// looks again after another crash.
func checkRecovery(fs *vfs.MemFS, d journal.Durability, h *journaltest.History, guaranteed int) error {
	j, err := openIn(fs, d)
	if err != nil {
		return err
	}
	defer j.Close()
	p, err := j.Load()
	if err == nil {
		err = h.Check(p, guaranteed)
	}
	if err != nil {
		return err
	}
	if p.IsEmpty() {
		if err := j.Reset(testOwner, 1, nil); err != nil {
			return err
		}
	}
	before, err := count(j)
	if err != nil {
		return err
	}
	n := j.Append([]byte("after"))
	j.RequestSync()
	if _, err := j.WaitDurable(context.Background(), n-1); err != nil {
		return err
	}
	if err := j.store.wal.sync(); err != nil { // at Async nobody waits for that
		return err
	}
	again, err := openIn(fs.CrashClone(vfs.CrashCloneCfg{}), d)
	if err != nil {
		return fmt.Errorf("after the second crash: %w", err)
	}
	defer again.Close()
	if after, err := count(again); err != nil || after != before+1 {
		return fmt.Errorf("%d records are there after the second crash, want %d: %v", after, before+1, err)
	}
	return nil
}

func count(j *Journal) (n int, err error) {
	p, err := j.Load()
	if err != nil || p.IsEmpty() {
		return 0, errors.Join(err, p.Corrupt)
	}
	for _, err := range p.Records {
		if err != nil {
			return 0, err
		}
		n++
	}
	return n, nil
}

// TestAPowerCutAtAnyOperationLosesNothingDurable cuts the power before each operation that changes
// a file or a folder. What wasn't synced is gone, is there, or is there in part.
func TestPowerLossAtAnyOperationKeepsDurableData(t *testing.T) {
	t.Parallel()
	for _, d := range []journal.Durability{Async, Sync} {
		t.Run(d.String(), func(t *testing.T) {
			t.Parallel()
			var mu sync.Mutex
			crashes, ops, stride := 0, 0, testStride(t)
			rng := rand.New(rand.NewPCG(1, 2))
			h := journaltest.NewHistory(testOwner, 2)
			mem := vfs.NewCrashableMem()
			fs := errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
				if op.Kind.ReadOrWrite() != errorfs.OpIsWrite {
					return nil
				}
				mu.Lock()
				defer mu.Unlock()
				if ops++; ops%stride != 0 || t.Failed() {
					return nil
				}
				for _, kept := range []int{0, 50, 100} {
					guaranteed := h.Guaranteed(kept < 100)
					left := mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: kept, RNG: rng})
					if err := checkRecovery(left, d, h, guaranteed); err != nil {
						t.Errorf("power cut before operation %d, with %d %% of what wasn't synced: %v", ops, kept, err)
						return nil
					}
					crashes++
				}
				return nil
			}))
			j, err := openIn(fs, d)
			if err != nil {
				t.Fatal(err)
			}
			if err := errors.Join(h.Play(j, 150), j.Close()); err != nil {
				t.Fatal(err)
			}
			t.Logf("%d power cuts at %d operations", crashes, ops)
		})
	}
}

// TestAnOperationThatFailsIsNeverTakenForDone lets one operation after the other fail, once, and
// then kills the process, or cuts the power.
func TestFailedOperationIsNeverReportedDurable(t *testing.T) {
	t.Parallel()
	for _, errno := range []syscall.Errno{syscall.EIO, syscall.ENOSPC} {
		t.Run(errno.Error(), func(t *testing.T) {
			t.Parallel()
			harmless, stride := 0, testStride(t)
			for i := 1; !t.Failed(); i += stride {
				failedOp, passed := failNthOp(t, errno, i)
				if failedOp == "" {
					t.Logf("%d operations, %d failed without harm", i-1, harmless)
					return
				}
				if passed {
					harmless++
				} else if errno == syscall.ENOSPC {
					t.Errorf("the disk was full at operation %d (%s), then had room, and the journal ended", i, failedOp)
				}
			}
		})
	}
}

// takesRoom are the operations that a full disk fails. When it says so of a sync, nobody knows what
// is lost.
var allocatingOps = []errorfs.OpKind{errorfs.OpCreate, errorfs.OpMkdirAll, errorfs.OpRename, errorfs.OpReuseForWrite,
	errorfs.OpFileWrite, errorfs.OpFileWriteAt, errorfs.OpFilePreallocate}

// failing lets the i-th operation fail, and says which one that was, if there were so many, and
// whether the journal went on.
func failNthOp(t *testing.T, errno syscall.Errno, i int) (failedOp string, passed bool) {
	var mu sync.Mutex
	ops := 0
	h := journaltest.NewHistory(testOwner, 3)
	mem := vfs.NewCrashableMem()
	fs := errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if errno == syscall.ENOSPC && !slices.Contains(allocatingOps, op.Kind) {
			return nil
		}
		mu.Lock()
		defer mu.Unlock()
		if ops++; ops != i {
			return nil
		}
		failedOp = fmt.Sprintf("kind %d, %s", op.Kind, op.Path)
		return &os.PathError{Op: "test", Path: op.Path, Err: errno}
	}))
	j, err := openIn(fs, Sync)
	if err == nil {
		err = errors.Join(h.Play(j, 60), j.Close())
	}
	mu.Lock()
	defer mu.Unlock()
	for _, kept := range []int{0, 100} {
		guaranteed := h.Guaranteed(true)
		left := mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: kept, RNG: rand.New(rand.NewPCG(4, 4))})
		if err := checkRecovery(left, Sync, h, guaranteed); err != nil {
			t.Errorf("operation %d (%s) failed, and %d %% of what wasn't synced is there: %v", i, failedOp, kept, err)
		}
	}
	return failedOp, err == nil
}
