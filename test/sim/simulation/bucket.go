package simulation

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
)

// The kinds of BucketFault.
const (
	bucketSlow      = "slow"      // a request takes up to a second
	bucketHangs     = "hangs"     // a request takes effect when the fault ends, even after a crash
	bucketGone      = "gone"      // every request fails
	bucketAmbiguous = "ambiguous" // half of the requests fail after they have taken effect
)

const (
	bucketRefused     = "the bucket refused a request"
	bucketDelayed     = "the bucket delayed a request"
	bucketFailedAfter = "a request to the bucket failed after it had taken effect"
	bucketLostObject  = "the bucket lost an object"
)

// maxBucketLatency is the duration of the slowest request under bucketSlow.
const maxBucketLatency = time.Second

// The kinds of BucketDeletion.
const (
	deleteAll    = "all"
	deleteBases  = "bases"
	deleteLog    = "log"
	deleteOldest = "oldest" // the older half, as a lifecycle rule would
	deleteNewest = "newest" // the last upload
	deleteRandom = "random" // each object with a chance of a fifth
)

var deletionKinds = []string{deleteAll, deleteBases, deleteLog, deleteOldest, deleteNewest, deleteRandom}

// BucketDeletion removes objects of all groups from the bucket, without the replicas' knowledge.
type BucketDeletion struct {
	At   time.Duration
	Kind string
}

// BucketFault is a fault of the archive's bucket that starts at At and lasts for For.
type BucketFault struct {
	At, For  time.Duration
	Kind     string
	Replicas int // a bit mask of the affected replicas, in each shard
}

func (f BucketFault) affects(replica int) bool { return f.Replicas>>replica&1 == 1 }

// bucket is an archive.Store in memory that never fails. It lists in random order, as some S3
// servers do.
type bucket struct {
	mu       sync.Mutex // guards the fields below
	random   rng
	objects  map[string][]byte
	uploaded []string // in the order of their upload
	deleted  []string // by the replicas
	lost     []string // by a BucketDeletion
	replaced []string // the names that were written twice, which an uploader must never do
	history  []bucketEvent
}

// bucketEvent is the upload of an object or, if data is nil, its deletion.
type bucketEvent struct {
	name string
	data []byte
}

// repeat applies a part of another bucket's history.
func (b *bucket) repeat(events []bucketEvent) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, e := range events {
		b.objects[e.name] = e.data
		if e.data == nil {
			delete(b.objects, e.name)
		}
	}
}

// Put implements archive.Store.
func (b *bucket) Put(_ context.Context, name string, r io.Reader, _ int64) error {
	data, err := io.ReadAll(r)
	if err != nil {
		return err
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	if b.objects[name] != nil {
		b.replaced = append(b.replaced, name)
	}
	b.objects[name] = data
	b.uploaded = append(b.uploaded, name)
	b.history = append(b.history, bucketEvent{name, data})
	return nil
}

// Get implements archive.Store.
func (b *bucket) Get(_ context.Context, name string) (io.ReadCloser, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	data, ok := b.objects[name]
	if !ok {
		return nil, fmt.Errorf("%s: %w", name, fs.ErrNotExist)
	}
	return io.NopCloser(bytes.NewReader(data)), nil
}

// List implements archive.Store.
func (b *bucket) List(_ context.Context, dir string) ([]string, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	children := map[string]bool{}
	for name := range b.objects {
		if rest, ok := strings.CutPrefix(name, dir); ok {
			children[strings.SplitAfterN(rest, "/", 2)[0]] = true
		}
	}

	names := slices.Sorted(maps.Keys(children)) // so that the seed determines the order
	b.random.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	return names, nil
}

// Delete implements archive.Store.
func (b *bucket) Delete(_ context.Context, name string) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.objects, name)
	b.deleted = append(b.deleted, name)
	b.history = append(b.history, bucketEvent{name: name})
	return nil
}

// lose applies a BucketDeletion, and returns the names of its objects.
func (b *bucket) lose(kind string) (lost []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	stored := slices.DeleteFunc(slices.Clone(b.uploaded), func(name string) bool { return b.objects[name] == nil })
	d := newRNG(uint64(len(stored)), 7004) // the listings use b.random in no fixed order

	for i, name := range stored {
		isSelected := map[string]bool{
			deleteAll:    true,
			deleteBases:  strings.Contains(name, "/base/"),
			deleteLog:    strings.Contains(name, "/log/"),
			deleteOldest: i < len(stored)/2,
			deleteNewest: i == len(stored)-1,
			deleteRandom: d.percent(20),
		}
		if isSelected[kind] {
			delete(b.objects, name)
			lost = append(lost, name)
			b.history = append(b.history, bucketEvent{name: name})
		}
	}
	b.lost = append(b.lost, lost...)
	return lost
}

// hasUploadIn reports whether an object has ever been uploaded below dir.
func (b *bucket) hasUploadIn(dir string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return hasNameIn(b.uploaded, dir)
}

// hasLostObjectIn reports whether a BucketDeletion has removed an object below dir.
func (b *bucket) hasLostObjectIn(dir string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return hasNameIn(b.lost, dir)
}

func hasNameIn(names []string, dir string) bool {
	return slices.ContainsFunc(names, func(name string) bool { return strings.HasPrefix(name, dir) })
}

// clone returns a copy that later requests do not change.
func (b *bucket) clone() *bucket {
	b.mu.Lock()
	defer b.mu.Unlock()
	return &bucket{random: newRNG(b.random.Uint64(), 0), objects: maps.Clone(b.objects),
		history: slices.Clone(b.history),
		deleted: slices.Clone(b.deleted), lost: slices.Clone(b.lost), replaced: slices.Clone(b.replaced)}
}

// bucketClient is one process's connection to the bucket. It injects the plan's faults.
type bucketClient struct {
	r       *run
	process *archiveProcess
}

var errBucket = errors.New("the bucket is unavailable")

// request runs apply under the current fault, if there is one.
func (c *bucketClient) request(ctx context.Context, apply func(*bucket) error) error {
	if c.process.hasCrashed() {
		return errBucket
	}

	r := c.r
	d := newRNG(r.plan.Seed, uint64(time.Now().UnixNano()))
	latency := d.between(time.Millisecond, 5*time.Millisecond)
	kind, remaining := r.archive.fault(hostIndex(c.process.host))
	switch kind {
	case bucketGone:
		r.coverage.add(bucketRefused, 1)
		return errBucket
	case bucketSlow:
		r.coverage.add(bucketDelayed, 1)
		latency = d.between(latency, maxBucketLatency)
	case bucketHangs:
		r.coverage.add(bucketDelayed, 1)
		latency = remaining
	}

	// A server can complete a request whose client has given up or died.
	done := make(chan error, 1)
	time.AfterFunc(latency, func() { done <- apply(r.archive.bucket) })
	select {
	case <-ctx.Done():
		return ctx.Err()
	case err := <-done:
		if kind == bucketAmbiguous && d.percent(50) {
			r.coverage.add(bucketFailedAfter, 1)
			return errBucket
		}
		return err
	}
}

// Put implements archive.Store.
func (c *bucketClient) Put(ctx context.Context, name string, r io.Reader, size int64) error {
	data, err := io.ReadAll(r)
	if err != nil {
		return err
	}

	elements := strings.Split(name, "/")
	group, timeline := elements[0], elements[1]
	if !c.r.archive.bucket.hasUploadIn(group+"/"+timeline+"/") && !c.process.hasCrashed() {
		c.r.checkStart(c.process, timeline)
	}

	return c.request(ctx, func(b *bucket) error {
		c.r.trace("bucket %s puts %s", c.process.host, withoutRandomSuffix(name))
		return b.Put(ctx, name, bytes.NewReader(data), size)
	})
}

// Get implements archive.Store.
func (c *bucketClient) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if err := c.request(ctx, func(*bucket) error { return nil }); err != nil {
		return nil, err
	}
	return c.r.archive.bucket.Get(ctx, name)
}

// List implements archive.Store. The response is delayed, so it can be out of date.
func (c *bucketClient) List(ctx context.Context, dir string) ([]string, error) {
	names, err := c.r.archive.bucket.List(ctx, dir)
	if err := c.request(ctx, func(*bucket) error { return err }); err != nil {
		return nil, err
	}
	return names, nil
}

// Delete implements archive.Store.
func (c *bucketClient) Delete(ctx context.Context, name string) error {
	return c.request(ctx, func(b *bucket) error {
		c.r.trace("bucket %s deletes %s", c.process.host, withoutRandomSuffix(name))
		return b.Delete(ctx, name)
	})
}

// withoutRandomSuffix returns the part of an object's name that is equal in each run of a seed.
func withoutRandomSuffix(name string) string { return name[:strings.LastIndexByte(name, '.')] }
