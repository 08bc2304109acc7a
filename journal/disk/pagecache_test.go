package disk

import (
	"errors"
	"io"
	"maps"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/understudy-rpc/understudy/internal/testutil/journaltest"
)

const pageSize = 4096

// A pageCache is a fake disk whose syncs fail as those of Linux do. A failed sync marks the file's
// dirty pages as clean. Reads still return their content, but no later sync stores it unless the
// pages are written again.
type pageCache struct {
	*vfs.MemFS
	failingSync int // the number of the sync that fails, from 1

	mu     sync.Mutex // guards the fields below, and those of each cachedPages
	syncs  int
	failed string // the path whose sync has failed
	files  map[string]*cachedPages
}

// cachedPages is the state of one file in a pageCache. The keys are the offsets of pages.
type cachedPages struct {
	dirty  map[int64]bool
	lost   map[int64]bool
	stored map[int64][pageSize]byte // as of the page's last successful sync
}

func newPageCache(failingSync int) *pageCache {
	return &pageCache{MemFS: vfs.NewCrashableMem(), failingSync: failingSync, files: map[string]*cachedPages{}}
}

func (c *pageCache) Create(path string, category vfs.DiskWriteCategory) (vfs.File, error) {
	c.mu.Lock()
	delete(c.files, path)
	c.mu.Unlock()

	f, err := c.MemFS.Create(path, category)
	return c.track(f, path), err
}

func (c *pageCache) OpenReadWrite(path string, category vfs.DiskWriteCategory, _ ...vfs.OpenOption) (vfs.File, error) {
	f, err := c.MemFS.OpenReadWrite(path, category)
	return c.track(f, path), err
}

// Lock ignores an earlier holder, as if its process had exited. A failed journal keeps its lock.
func (c *pageCache) Lock(path string) (io.Closer, error) {
	return c.MemFS.Create(path, vfs.WriteCategoryUnspecified)
}

func (c *pageCache) Rename(from, to string) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if pages, ok := c.files[from]; ok {
		c.files[to] = pages
		delete(c.files, from)
	}
	return c.MemFS.Rename(from, to)
}

func (c *pageCache) track(f vfs.File, path string) vfs.File {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.files[path] == nil {
		c.files[path] = &cachedPages{map[int64]bool{}, map[int64]bool{}, map[int64][pageSize]byte{}}
	}
	return &cachedFile{File: f, cache: c, path: path, pages: c.files[path]}
}

// CrashClone returns what a power loss would leave: the lost pages have their earlier content.
func (c *pageCache) CrashClone(config vfs.CrashCloneCfg) *vfs.MemFS {
	c.mu.Lock()
	defer c.mu.Unlock()
	clone := c.MemFS.CrashClone(config)
	c.dropLostPages(clone)
	return clone
}

// dropLostPages gives the lost pages in fs their stored content. The caller holds mu.
func (c *pageCache) dropLostPages(fs *vfs.MemFS) {
	for path, pages := range c.files {
		info, err := fs.Stat(path)
		if err != nil { // the file was removed
			continue
		}

		// An existing file in memory cannot fail.
		f, _ := fs.OpenReadWrite(path, vfs.WriteCategoryUnspecified)
		for offset := range pages.lost {
			if page := pages.stored[offset]; offset < info.Size() {
				_, _ = f.WriteAt(page[:min(pageSize, info.Size()-offset)], offset)
			}
		}
		_ = errors.Join(f.Sync(), f.Close())
	}
}

type cachedFile struct {
	vfs.File
	cache  *pageCache
	path   string
	pages  *cachedPages
	offset int64 // of the next Write
}

func (f *cachedFile) Write(b []byte) (int, error) {
	n, err := f.WriteAt(b, f.offset)
	f.offset += int64(n)
	return n, err
}

func (f *cachedFile) WriteAt(b []byte, offset int64) (int, error) {
	f.cache.mu.Lock()
	defer f.cache.mu.Unlock()
	for page := offset - offset%pageSize; page < offset+int64(len(b)); page += pageSize {
		f.pages.dirty[page] = true
	}
	return f.File.WriteAt(b, offset)
}

func (f *cachedFile) SyncData() error { return f.Sync() }

func (f *cachedFile) Sync() error {
	c := f.cache
	c.mu.Lock()
	defer c.mu.Unlock()
	defer clear(f.pages.dirty)

	c.syncs++
	if c.syncs == c.failingSync {
		c.failed = f.path
		maps.Copy(f.pages.lost, f.pages.dirty)
		return &os.PathError{Op: "sync", Path: f.path, Err: syscall.EIO}
	}

	for offset := range f.pages.dirty {
		var page [pageSize]byte
		if _, err := f.ReadAt(page[:], offset); err != nil && !errors.Is(err, io.EOF) {
			return err
		}
		f.pages.stored[offset] = page
		delete(f.pages.lost, offset)
	}
	return f.File.Sync()
}

// playUntilFailedSync runs a workload on a disk whose nth sync fails, and closes the journal.
func playUntilFailedSync(n int) (*pageCache, *journaltest.Workload) {
	cache := newPageCache(n)
	workload := journaltest.NewWorkload(testOwner, 3)
	if j, err := openIn(cache, Sync); err == nil {
		_ = errors.Join(workload.Play(j, 60), j.Close()) // the failed sync is expected
	}

	// Close does not wait for the goroutines of a failed journal, so one may still be in a sync.
	cache.mu.Lock()
	defer cache.mu.Unlock()
	cache.failingSync = 0
	return cache, workload
}

// The test fails each sync of each file in turn. It restarts the journal without a reboot, and then
// simulates a power loss.
func TestRestartAfterFailedSyncSurvivesPowerLoss(t *testing.T) {
	t.Parallel()
	for n := 1; ; n++ {
		cache, workload := playUntilFailedSync(n)
		if cache.failed == "" {
			t.Logf("%d syncs", n-1)
			return
		}
		if err := checkRecovery(cache, Sync, workload, workload.Guaranteed(true)); err != nil {
			t.Errorf("sync %d (%s) failed: %v", n, cache.failed, err)
		}
	}
}

func TestDurableIndexThatOpenHasReadSurvivesPowerLoss(t *testing.T) {
	t.Parallel()
	cache := newPageCache(2) // the first sync is that of openDurableIndex
	d := directory{cache, testDir}
	must(t, d.mkdirAll())
	index, err := openDurableIndex(d)
	must(t, err)
	must(t, index.set(7))
	if err := index.sync(); !errors.Is(err, syscall.EIO) {
		t.Fatalf("sync = %v, want the disk's error", err)
	}
	must(t, index.close())

	index, err = openDurableIndex(d)
	must(t, err)
	must(t, index.close())

	got, _, err := directory{cache.CrashClone(vfs.CrashCloneCfg{}), testDir}.readDurableIndex()
	if got != 7 || err != nil {
		t.Errorf("the durable index after a power loss = %d, %v; want 7", got, err)
	}
}

// Linux may evict a clean page at any time, also after Open has verified the log.
func TestOpenFailsIfLostPagesAreEvictedMeanwhile(t *testing.T) {
	t.Parallel()
	cache := newPageCache(0)
	j, err := openIn(cache, Sync)
	must(t, err)
	must(t, j.Reset(testOwner, 1, nil))
	cache.mu.Lock()
	cache.failingSync = cache.syncs + 1
	cache.mu.Unlock()
	j.Append(make([]byte, 3*pageSize))
	if err := j.Close(); !errors.Is(err, syscall.EIO) {
		t.Fatalf("Close = %v, want the disk's error", err)
	}

	// Open creates its subdirectories between the verification and the sync of the log.
	var evicted atomic.Bool
	evicting := errorfs.Wrap(cache, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpMkdirAll && strings.HasSuffix(op.Path, logName) && !evicted.Swap(true) {
			cache.mu.Lock()
			defer cache.mu.Unlock()
			cache.dropLostPages(cache.MemFS)
		}
		return nil
	}))
	if j, err := openIn(evicting, Sync); err == nil {
		t.Fatal("Open continued a log whose end is lost; Close:", j.Close())
	}

	j, err = openIn(cache, Sync)
	must(t, err)
	defer j.Close()
	if records, err := count(j); records != 0 || err != nil {
		t.Errorf("the next Open found %d records, %v; want an intact journal without the lost record", records, err)
	}
}
