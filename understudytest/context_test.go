package understudytest_test

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestScanInUnitTestIgnoresDeletedRows(t *testing.T) {
	ctx := understudytest.Context(t, pages)
	pages.Put(ctx, "kept", wrapperspb.String(""))
	scan := func() {
		for range pages.Scan(ctx, "") {
		}
	}
	before := testing.AllocsPerRun(3, scan)
	for i := range 200 {
		pages.Put(ctx, understudy.Key(i), wrapperspb.String(""))
		pages.Delete(ctx, understudy.Key(i))
	}
	if after := testing.AllocsPerRun(3, scan); after > 2*before {
		t.Errorf("a scan takes %v allocations, and %v after 200 deletions", before, after)
	}
}

func TestContextMayWriteMoreThanOneCall(t *testing.T) {
	ctx := understudytest.Context(t, pages)
	const rows = 20
	large := wrapperspb.String(strings.Repeat("x", 1_000_000))
	for i := range rows {
		pages.Put(ctx, understudy.Key("a", i), large)
	}
	seen := 0
	for range pages.Scan(ctx, "a") {
		if seen < rows/2 {
			pages.Put(ctx, understudy.Key("a", rows+seen), large)
		}
		seen++
	}
	if seen != rows {
		t.Errorf("the scan has %d rows, want %d", seen, rows)
	}
}

func TestScanKeysCopiesNoValue(t *testing.T) {
	const rows, size = 8, 1 << 20
	ctx := understudytest.Context(t, pages)
	for i := range rows {
		pages.Put(ctx, understudy.Key("a", i), wrapperspb.String(strings.Repeat("x", size)))
	}
	pages.Get(understudytest.RestrictToKeys(ctx), "a") // commits the rows

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	keys := slices.Collect(pages.ScanKeys(ctx, "a"))
	runtime.ReadMemStats(&after)
	if bytes := after.TotalAlloc - before.TotalAlloc; len(keys) != rows || bytes >= size {
		t.Errorf("got %d keys for %d bytes, want %d for less than one value", len(keys), bytes, rows)
	}
}

// recorder records the errors of a test, instead of failing it.
type recorder struct {
	testing.TB
	mu     sync.Mutex
	errors []string
}

func (r *recorder) Errorf(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.errors = append(r.errors, fmt.Sprintf(format, args...))
}

// wantError checks that one of the errors has all the given parts. The recorded test must be over.
func (r *recorder) wantError(t *testing.T, parts ...string) {
	t.Helper()
	for _, text := range r.errors {
		if !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(text, part) }) {
			return
		}
	}
	t.Errorf("got the errors %q, want one with %q", r.errors, parts)
}

func TestInvalidTableOperationFailsTheTest(t *testing.T) {
	r := new(recorder)
	t.Run("recorded", func(t *testing.T) {
		r.TB = t
		pages.Get(understudytest.RestrictToKeys(understudytest.Context(r, pages), "a"), "b")
	})
	r.wantError(t, `key "b" is not covered`)
}
