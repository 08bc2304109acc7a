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
)

// BucketFault is a fault of the archive's bucket that starts at At and lasts for For.
type BucketFault struct {
	At, For  time.Duration
	Kind     string
	Replicas int // a bit mask of the affected replicas, in each shard
}

// bucket is an archive.Store in memory that never fails. It lists in random order, as some S3
// servers do.
type bucket struct {
	mu       sync.Mutex // guards the fields below
	random   rng
	objects  map[string][]byte
	deleted  []string
	replaced []string // the names that were written twice, which an uploader must never do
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
	return nil
}

// clone returns a copy that later requests do not change.
func (b *bucket) clone() *bucket {
	b.mu.Lock()
	defer b.mu.Unlock()
	return &bucket{random: newRNG(b.random.Uint64(), 0), objects: maps.Clone(b.objects),
		deleted: slices.Clone(b.deleted), replaced: slices.Clone(b.replaced)}
}

// bucketClient is one process's connection to the bucket. It injects the plan's faults.
type bucketClient struct {
	r          *run
	replica    int
	hasCrashed func() bool
}

var errBucket = errors.New("the bucket is unavailable")

// request runs apply under the current fault, if there is one.
func (c *bucketClient) request(ctx context.Context, apply func(*bucket) error) error {
	if c.hasCrashed() {
		return errBucket
	}

	r := c.r
	d := newRNG(r.plan.Seed, uint64(time.Now().UnixNano()))
	latency := d.between(time.Millisecond, 5*time.Millisecond)
	kind, remaining := r.archive.fault(c.replica)
	switch kind {
	case bucketGone:
		r.coverage.add(bucketRefused, 1)
		return errBucket
	case bucketSlow:
		r.coverage.add(bucketDelayed, 1)
		latency = d.between(latency, time.Second)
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
	return c.request(ctx, func(b *bucket) error {
		c.r.trace("bucket replica%d puts %s", c.replica, withoutRandomSuffix(name))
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
		c.r.trace("bucket replica%d deletes %s", c.replica, withoutRandomSuffix(name))
		return b.Delete(ctx, name)
	})
}

// withoutRandomSuffix returns the part of an object's name that is equal in each run of a seed.
func withoutRandomSuffix(name string) string { return name[:strings.LastIndexByte(name, '.')] }
