package s3

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/iotest"

	"github.com/minio/minio-go/v7"

	"github.com/understudy-rpc/understudy/journal/archive"
)

var (
	bucketURL = flag.String("bucket", "", "run the contract tests below this s3:// `URL`, instead of in a directory")
	versioned = flag.Bool("versioned", false, "also create a bucket with versioning, test it, and remove it")
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func open(t *testing.T, location string) archive.Store {
	t.Helper()
	s, err := Open(location)
	check(t, err)
	return s
}

// openEmpty returns an empty store of the kind that the flag selects.
func openEmpty(t *testing.T) archive.Store {
	if *bucketURL == "" {
		return open(t, t.TempDir())
	}
	return open(t, *bucketURL+"/"+rand.Text())
}

func put(ctx context.Context, s archive.Store, name string) error {
	return s.Put(ctx, name, strings.NewReader(name), int64(len(name)))
}

func get(ctx context.Context, s archive.Store, name string) ([]byte, error) {
	r, err := s.Get(ctx, name)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	return io.ReadAll(r)
}

// tryAll returns the errors of Put, Get, List and Delete.
func tryAll(ctx context.Context, s archive.Store) []error {
	putErr := put(ctx, s, "a")
	_, getErr := get(ctx, s, "a")
	_, listErr := s.List(ctx, "")
	return []error{putErr, getErr, listErr, s.Delete(ctx, "a")}
}

func wantList(t *testing.T, s archive.Store, dir string, want ...string) {
	t.Helper()
	got, err := s.List(t.Context(), dir)
	check(t, err)
	slices.Sort(got)
	if !slices.Equal(got, want) {
		t.Errorf("List(%q) = %q, want %q", dir, got, want)
	}
}

func wantMissing(t *testing.T, s archive.Store, name string) {
	t.Helper()
	if data, err := get(t.Context(), s, name); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Get(%q) = %d bytes, %v; want fs.ErrNotExist", name, len(data), err)
	}
}

func wantRemedy(t *testing.T, err error, remedy string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), remedy) || errors.Is(err, fs.ErrNotExist) {
		t.Errorf("got %v, want an error with %q that does not wrap fs.ErrNotExist", err, remedy)
	}
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }

func random(n int64) io.Reader { return io.LimitReader(rand.Reader, n) }

func TestContractObjectsKeepTheirBytes(t *testing.T) {
	s := openEmpty(t)
	data, err := io.ReadAll(random(partSize + 1))
	check(t, err)

	for _, length := range []int64{0, 1, partSize - 1, partSize, partSize + 1} {
		for _, size := range []int64{length, -1} {
			name := fmt.Sprintf("bank/%d_%d", length, size)
			check(t, s.Put(t.Context(), name, bytes.NewReader(data[:length]), size))
			got, err := get(t.Context(), s, name)
			if err != nil || !bytes.Equal(got, data[:length]) {
				t.Errorf("%s differs: %d bytes, %v", name, len(got), err)
			}
		}
	}
}

func TestContractFailedSourceStoresNothing(t *testing.T) {
	s := openEmpty(t)
	for _, length := range []int64{0, 10, partSize, partSize + 10} {
		for _, size := range []int64{length, -1} {
			source := io.MultiReader(random(length), iotest.ErrReader(io.ErrUnexpectedEOF))
			if err := s.Put(t.Context(), "a", source, size); !errors.Is(err, io.ErrUnexpectedEOF) {
				t.Errorf("Put of %d bytes with size %d = %v, want the source's error", length, size, err)
			}
			wantMissing(t, s, "a")
		}
	}
	for _, length := range []int64{9, 11} {
		wantRemedy(t, s.Put(t.Context(), "a", random(length), 10), "instead of 10")
	}
	wantList(t, s, "")
}

func TestContractUnfinishedUploadIsInvisibleAndBlocksNoOther(t *testing.T) {
	s := openEmpty(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	pause := readerFunc(func([]byte) (int, error) {
		wantMissing(t, s, "base")
		check(t, put(ctx, s, "segment"))
		wantList(t, s, "", "segment")
		cancel()
		return 0, io.EOF
	})

	if err := s.Put(ctx, "base", io.MultiReader(random(partSize+1), pause), -1); !errors.Is(err, context.Canceled) {
		t.Errorf("Put = %v, want context.Canceled", err)
	}
	wantMissing(t, s, "base")
}

// A request whose reply is lost is sent again, possibly while the first is still running.
func TestContractRepeatedUploadsSucceed(t *testing.T) {
	s := openEmpty(t)
	errs := make([]error, 8)
	var wg sync.WaitGroup
	for i := range errs {
		wg.Go(func() { errs[i] = put(t.Context(), s, "bank/1") })
	}
	wg.Wait()
	check(t, errors.Join(errs...))

	if got, err := get(t.Context(), s, "bank/1"); string(got) != "bank/1" {
		t.Errorf("Get = %q, %v", got, err)
	}
	wantList(t, s, "bank/", "1")
}

func TestContractListReturnsDirectChildren(t *testing.T) {
	s := openEmpty(t)
	wantList(t, s, "")
	for _, name := range []string{"bank/1", "bank/t/2", "bank/t/3", "bank.s1/4", "bank-2/5", "banks"} {
		check(t, put(t.Context(), s, name))
	}

	wantList(t, s, "", "bank-2/", "bank.s1/", "bank/", "banks")
	wantList(t, s, "bank/", "1", "t/")
	wantList(t, s, "bank/t/", "2", "3")
	wantList(t, s, "ban/")
}

func TestContractListSpansPages(t *testing.T) {
	if *bucketURL == "" {
		t.Skip("a directory has no pages; run make suite NAME=buckets")
	}
	s := openEmpty(t)
	var names []string
	for i := range 1010 {
		// The first page ends with a directory.
		name := fmt.Sprintf("%04d", i)
		object := name
		if i%3 == 0 {
			name += "/"
			object += "/a"
		}
		check(t, put(t.Context(), s, "bank/"+object))
		names = append(names, name)
	}
	wantList(t, s, "bank/", names...)
}

// The retention deletes the oldest segments of an hour. With versioning each leaves a marker, and a
// server that counts those against a page can end the listing before the remaining segments.
func TestContractListSpansDeletedKeys(t *testing.T) {
	if *bucketURL == "" {
		t.Skip("a directory has no pages; run make suite NAME=buckets")
	}
	t.Run("given bucket", func(t *testing.T) { checkListAfterDeletions(t, openEmpty(t)) })
	t.Run("versioned bucket", func(t *testing.T) { checkListAfterDeletions(t, openVersioned(t)) })
}

func checkListAfterDeletions(t *testing.T, s archive.Store) {
	const objects, deleted = 1300, 1100
	var names []string
	for i := range objects {
		names = append(names, fmt.Sprintf("%04d", i))
		check(t, put(t.Context(), s, "bank/"+names[i]))
	}

	for i, name := range names[:deleted] {
		check(t, s.Delete(t.Context(), "bank/"+name))

		// The markers first fill a part of a page, and finally more than a page.
		if i+1 != 100 && i+1 != deleted {
			continue
		}
		listed, err := s.List(t.Context(), "bank/")
		check(t, err)
		slices.Sort(listed)
		if want := names[i+1:]; !slices.Equal(listed, want) {
			t.Errorf("after %d deletions the server lists %d objects, want %d", i+1, len(listed), len(want))
		}
	}
}

// openVersioned returns a new bucket with versioning. It leaves the given bucket alone, because
// versioning cannot be removed from a bucket again.
func openVersioned(t *testing.T) archive.Store {
	if !*versioned {
		t.Skip("pass -versioned, with a key that may create buckets")
	}
	s := open(t, "s3://contract-"+strings.ToLower(rand.Text())).(*store)
	client := s.client.Client
	check(t, client.MakeBucket(t.Context(), s.bucket, minio.MakeBucketOptions{}))

	t.Cleanup(func() {
		ctx := context.Background()
		versions := client.ListObjects(ctx, s.bucket, minio.ListObjectsOptions{Recursive: true, WithVersions: true})
		for failure := range client.RemoveObjects(ctx, s.bucket, versions, minio.RemoveObjectsOptions{}) {
			t.Logf("cannot delete %s: %v", failure.ObjectName, failure.Err)
		}
		if err := client.RemoveBucket(ctx, s.bucket); err != nil {
			t.Logf("cannot remove the bucket %s: %v", s.bucket, err)
		}
	})
	check(t, client.EnableVersioning(t.Context(), s.bucket))
	return s
}

func TestContractDeleteIsIdempotent(t *testing.T) {
	s := openEmpty(t)
	check(t, put(t.Context(), s, "bank/1"))
	check(t, put(t.Context(), s, "bank/10"))

	for _, name := range []string{"bank/1", "bank/1", "none/1"} {
		check(t, s.Delete(t.Context(), name))
		wantMissing(t, s, name)
	}
	wantList(t, s, "bank/", "10")

	check(t, s.Delete(t.Context(), "bank/10"))
	wantList(t, s, "bank/")
	check(t, put(t.Context(), s, "bank/11"))
	wantList(t, s, "bank/", "11")
}

func TestContractCanceledOperationsFail(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for i, err := range tryAll(ctx, openEmpty(t)) {
		if !errors.Is(err, context.Canceled) {
			t.Errorf("operation %d = %v, want context.Canceled", i, err)
		}
	}
}

func TestContractUploadHasBoundedMemory(t *testing.T) { checkUploadMemory(t, openEmpty(t)) }

func checkUploadMemory(t *testing.T, s archive.Store) {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	check(t, s.Put(t.Context(), "base", random(3*partSize), -1))
	runtime.ReadMemStats(&after)

	if allocated := after.TotalAlloc - before.TotalAlloc; allocated > partSize*3/2 {
		t.Errorf("the upload allocated %d MiB, want about one part", allocated>>20)
	}
}

func TestContractMissingStoreIsNotEmpty(t *testing.T) {
	location := t.TempDir() + "/missing"
	if *bucketURL != "" {
		location = "s3://" + strings.ToLower(rand.Text())
	}
	_, err := open(t, location).List(t.Context(), "bank/")
	wantRemedy(t, err, "create")
}

func TestContractWrongKeyIsRefused(t *testing.T) {
	if *bucketURL == "" {
		t.Skip("a directory has no key; run make suite NAME=buckets")
	}
	for _, variable := range []string{"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"} {
		t.Run(variable, func(t *testing.T) {
			t.Setenv(variable, "wrong")
			for _, err := range tryAll(t.Context(), openEmpty(t)) {
				wantRemedy(t, err, "HTTP 403")
			}
		})
	}
}

func TestContractRegionIsOptional(t *testing.T) {
	t.Setenv("AWS_REGION", "")
	check(t, errors.Join(tryAll(t.Context(), openEmpty(t))...))
}
