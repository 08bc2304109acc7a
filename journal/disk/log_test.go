package disk

import (
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/understudy-rpc/understudy/internal/testutil/journaltest"
	"github.com/understudy-rpc/understudy/journal"
)

func TestRotationErrorFailsJournal(t *testing.T) {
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
				for range 2 {
					n := j.Append(make([]byte, testSegmentSize))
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

const (
	blockSize      = 32 << 10       // of package record
	recordOverhead = 7 + numberSize // bytes that a record within one block adds to its data
)

// openEmpty opens a new journal and resets it, which writes record 1.
func openEmpty(t *testing.T, fs vfs.FS, d journal.Durability) *Journal {
	t.Helper()
	j, err := openIn(fs, d)
	must(t, err)
	t.Cleanup(func() { _ = j.Close() })
	must(t, j.Reset(testOwner, 1, nil))
	return j
}

func afterPowerLoss(mem *vfs.MemFS) *vfs.MemFS { return mem.CrashClone(vfs.CrashCloneCfg{}) }

func afterProcessCrash(mem *vfs.MemFS) *vfs.MemFS {
	return mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 100, RNG: rand.New(rand.NewPCG(1, 1))})
}

// fileData returns the bytes of a journal's file, which the caller may modify in place.
func fileData(t *testing.T, mem *vfs.MemFS, names ...string) []byte {
	t.Helper()
	b, err := mem.UnsafeGetFileDataBuffer(directory{mem, testDir}.join(names...))
	must(t, err)
	return b
}

// reopen opens a journal, and returns its records or the corruption that it reports.
func reopen(t *testing.T, fs vfs.FS, d journal.Durability) (records []string, corrupt error) {
	t.Helper()
	j, err := openIn(fs, d)
	must(t, err)
	got, corrupt, err := readAll(j)
	must(t, errors.Join(err, j.Close()))
	return got.Records, corrupt
}

func wantRecords(t *testing.T, fs vfs.FS, d journal.Durability, want ...string) {
	t.Helper()
	if got, corrupt := reopen(t, fs, d); corrupt != nil || !slices.Equal(got, want) {
		t.Errorf("the journal has %.20q and the corruption %v, want %.20q", got, corrupt, want)
	}
}

// Only a power loss together with corruption of the last second's records goes unnoticed.
func TestFlippedBitsWhileTheIndexIsUnsynced(t *testing.T) {
	t.Parallel()
	for _, d := range []journal.Durability{Async, Sync} {
		synctest.Test(t, func(t *testing.T) {
			mem := vfs.NewCrashableMem()
			j := openEmpty(t, mem, d)
			must(t, appendDurably(j, "old"))
			awaitIndexSync(t, j, mem)
			oldSize := len(fileData(t, mem, logName, segment(1).name()))

			must(t, appendDurably(j, "new"))
			time.Sleep(flushInterval)
			crashed := afterProcessCrash(mem)
			early := afterPowerLoss(mem)
			awaitIndexSync(t, j, mem)
			wantRecords(t, afterPowerLoss(early), d, "old", "new")

			for at := range fileData(t, mem, logName, segment(1).name()) {
				for when, fs := range map[string]*vfs.MemFS{
					"a process crash": crashed, "an early power loss": early, "a late power loss": mem,
				} {
					flipped := afterPowerLoss(fs)
					fileData(t, flipped, logName, segment(1).name())[at] ^= 1 << (at % 8)
					if fs == early && at >= oldSize {
						wantRecords(t, flipped, d, "old")
					} else if got, corrupt := reopen(t, flipped, d); corrupt == nil {
						t.Errorf("%v: a flip in byte %d after %s leaves %q, want corruption", d, at, when, got)
					}
				}
			}
		})
	}
}

// awaitIndexSync lets fake time pass until the index would survive a power loss.
func awaitIndexSync(t *testing.T, j *Journal, mem *vfs.MemFS) {
	t.Helper()
	for began := time.Now(); time.Since(began) < checkInterval*5/4; time.Sleep(checkInterval / 50) {
		upTo, _, err := directory{afterPowerLoss(mem), testDir}.readDurableIndex()
		must(t, err)
		if upTo == j.queue.durableUpTo() {
			return
		}
	}
	t.Fatal("the index was not synced in time")
}

func TestPowerLossDuringAnIndexSyncLeavesTheSyncedSlot(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	d := directory{mem, testDir}
	must(t, d.mkdirAll())
	index, err := openDurableIndex(d)
	must(t, err)
	defer index.close()

	for n := uint64(10); n < 50; n += 10 {
		must(t, errors.Join(index.set(n), index.sync(), index.set(n+1)))
		index.advanceSlot() // a sync begins
		must(t, index.set(n+2))

		synced := fileData(t, afterPowerLoss(mem), durableName)
		torn := afterProcessCrash(mem)
		b := fileData(t, torn, durableName)
		for i := range b {
			if i >= len(synced) || b[i] != synced[i] {
				b[i] = 0xff
			}
		}
		if got, _, err := (directory{torn, testDir}).readDurableIndex(); got != n || err != nil {
			t.Errorf("the torn index has %d, %v; want %d", got, err, n)
		}
	}
}

func TestLoneRecordCostsOneSync(t *testing.T) {
	t.Parallel()
	for _, d := range []journal.Durability{Async, Sync} {
		synctest.Test(t, func(t *testing.T) {
			var syncs atomic.Int64
			j := openEmpty(t, errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
				if op.Kind == errorfs.OpFileSync || op.Kind == errorfs.OpFileSyncData {
					syncs.Add(1)
				}
				return nil
			})), d)

			for what, write := range map[string]func(){
				"with a request":         func() { must(t, appendDurably(j, "x")) },
				"without a request":      func() { j.Append([]byte("x")) },
				"a repeated incarnation": func() { must(t, j.AddIncarnation(1)) },
			} {
				time.Sleep(2 * checkInterval)
				syncs.Store(0)
				before := j.Synced()
				write()
				time.Sleep(flushInterval)
				if got := j.Synced(); got != before+1 {
					t.Errorf("%v, %s: Synced = %d, want %d", d, what, got, before+1)
				}

				time.Sleep(5 * checkInterval)
				if got := syncs.Load(); got != 2 {
					t.Errorf("%v, %s: %d syncs, want one of the log and one of the index", d, what, got)
				}
			}
		})
	}
}

// unlockedFS lets a test open a directory again after its journal has failed.
type unlockedFS struct{ vfs.FS }

func (unlockedFS) Lock(string) (io.Closer, error) { return io.NopCloser(nil), nil }

// A process dies at each operation, and leaves its unsynced writes in the page cache. The state
// that the next process loads must survive a power loss.
func TestPowerLossAfterARestartKeepsTheLoadedState(t *testing.T) {
	t.Parallel()
	for fatal := int64(1); !t.Failed(); fatal += int64(testStride(t)) {
		var ops atomic.Int64
		mem := vfs.NewCrashableMem()
		must(t, directory{mem, testDir}.mkdirAll())
		dying := errorfs.Wrap(unlockedFS{mem}, errorfs.InjectorFunc(func(errorfs.Op) error {
			if ops.Add(1) >= fatal {
				return syscall.EIO
			}
			return nil
		}))

		h := journaltest.NewWorkload(testOwner, 3)
		synctest.Test(t, func(*testing.T) { // waits for the goroutines of the failed journal
			if j, err := openIn(dying, Async); err == nil {
				_ = errors.Join(h.Play(j, 60), j.Close()) // the injected error
			}
		})
		if ops.Load() < fatal {
			return
		}

		j, err := openIn(mem, Async)
		must(t, err)
		left := afterPowerLoss(mem)
		p, err := j.Load()
		must(t, errors.Join(err, h.Check(p, h.Guaranteed(false))))
		before, _, err := readContents(p)
		must(t, errors.Join(err, j.Close()))
		wantRecords(t, left, Async, before.Records...)
	}
}

// A power loss keeps a block, but not the last bytes of the previous one, where a record starts.
func TestPowerLossAtTheEndOfABlockIsNoCorruption(t *testing.T) {
	t.Parallel()
	for left := 7; left < 22; left++ {
		synctest.Test(t, func(t *testing.T) { // no time passes, so the journal does not sync
			mem := vfs.NewCrashableMem()
			j := openEmpty(t, mem, Async)
			first := strings.Repeat("x", blockSize-left-2*recordOverhead)
			must(t, errors.Join(appendDurably(j, first), appendDurably(j, "torn"), appendDurably(j, "later")))

			torn := afterProcessCrash(mem)
			clear(fileData(t, torn, logName, segment(1).name())[blockSize-left : blockSize])
			wantRecords(t, torn, Async, first)
			wantRecords(t, torn, Async, first) // now another segment follows
		})
	}
}

func TestRecordsOfAnySizeSurviveRotation(t *testing.T) {
	t.Parallel()
	for _, threshold := range []int{blockSize, testSegmentSize, writeBufferSize} {
		for size := threshold - 3*recordOverhead; size <= threshold; size++ {
			mem := vfs.NewCrashableMem()
			j := openEmpty(t, mem, Sync)
			want := []string{strings.Repeat("x", size), "y", "z"}
			for _, r := range want {
				j.Append([]byte(r))
			}
			must(t, j.Close())
			wantRecords(t, afterPowerLoss(mem), Sync, want...)
		}
	}
}

func TestCommitRemovesSegmentsButNotFromReadersOrCopies(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	j, err := open(directory{vfs.Default, dir}, Sync, 0, testSegmentSize)
	must(t, err)
	defer j.Close()
	must(t, j.Reset(testOwner, 1, nil))

	const records = 5
	var last uint64
	for range records {
		last = j.Append(make([]byte, testSegmentSize))
	}
	location, err := j.SetAside(1)
	must(t, err)
	p, err := j.Load()
	must(t, err)

	read := 0
	for _, err := range p.Records {
		must(t, err)
		read++
		c, err := j.NewCheckpoint()
		must(t, err)
		must(t, errors.Join(c.Commit(last), c.Close(), appendDurably(j, "later")))
	}
	if read != records {
		t.Errorf("read %d records, want %d", read, records)
	}
	if _, left, err := j.dir.listSegments(0); len(left) != 2 || err != nil {
		t.Errorf("segments after the commit: %v, %v; want two", left, err)
	}

	copied, err := Open(location, Sync)
	must(t, err)
	defer copied.Close()
	if n, err := count(copied); n != records || err != nil {
		t.Errorf("the copy has %d records, %v; want %d", n, err, records)
	}
}

// Otherwise a crash loop would fill the disk.
func TestRestartFreesTheUnusedPartOfASegment(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	j := openWithState(t, dir, Sync)
	crashed := t.TempDir()
	must(t, errors.Join(os.CopyFS(crashed, os.DirFS(dir)), j.Close()))

	for range 2 {
		j, err := Open(crashed, Sync)
		must(t, err)
		n, err := count(j)
		must(t, errors.Join(err, j.Close()))
		if size := j.Stats().Bytes; n != 1 || size > blockSize {
			t.Errorf("the journal has %d records in %d bytes, want one in at most %d", n, size, blockSize)
		}
	}
}

// A new segment or STATE is created by its path, so it would end up in the other directory.
func TestReplacedDirectoryFailsJournalBeforeItCreatesAFile(t *testing.T) {
	t.Parallel()
	for size, write := range map[int]func(*Journal) error{
		1:               func(j *Journal) error { return j.AddIncarnation(2) },
		testSegmentSize: func(j *Journal) error { return appendDurably(j, "in a new segment") },
	} {
		dir := filepath.Join(t.TempDir(), "data")
		j, err := open(directory{vfs.Default, dir}, Sync, 0, testSegmentSize)
		must(t, err)
		must(t, errors.Join(j.Reset(testOwner, 1, nil), appendDurably(j, strings.Repeat("x", size))))
		must(t, errors.Join(os.Rename(dir, dir+".moved"), os.MkdirAll(filepath.Join(dir, logName), 0o700)))

		if err := write(j); err == nil || !strings.Contains(err.Error(), "storage changed") {
			t.Errorf("write after %d bytes = %v, want a storage change error", size, err)
		}
		_ = j.Close() // returns the same error
		if created := files(t, vfs.Default, dir); len(created) > 0 {
			t.Errorf("the journal has created %v in the other directory", created)
		}
	}
}

// A replica whose journal has failed relies on its peers to notice the same fault within 1.25 s.
func TestSlowIndexSyncDoesNotDelayTheFileChecks(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var hangs atomic.Bool
		fs := errorfs.Wrap(vfs.Default, errorfs.InjectorFunc(func(op errorfs.Op) error {
			if hangs.Load() && op.Kind == errorfs.OpFileSyncData && filepath.Base(op.Path) == durableName {
				<-t.Context().Done()
			}
			return nil
		}))
		dir := t.TempDir()
		j, err := open(directory{fs, dir}, Sync, 0, testSegmentSize)
		must(t, err)
		t.Cleanup(func() { _ = j.Close() })

		hangs.Store(true)
		resetState(t, j, "first")
		time.Sleep(2 * checkInterval)

		must(t, os.RemoveAll(filepath.Join(dir, checkpointsName)))
		time.Sleep(checkInterval * 5 / 4)
		if err := appendDurably(j, "unrecoverable"); err == nil {
			t.Error("a record is durable although the checkpoint was deleted")
		}
	})
}
