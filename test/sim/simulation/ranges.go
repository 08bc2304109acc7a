package simulation

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
)

var (
	// recent has some of the last lengths of a cell's ledger, in rows below the cell's key.
	recent      = understudy.NewTable[*wrapperspb.Int64Value]("recent")
	newestFirst = understudy.NewIndex(recent, 2, "-value")
)

// indexedLength returns the length of a cell's ledger according to the index. Reads, the conditions
// of streams and the final comparison of the replicas all use it.
func indexedLength(ctx context.Context, cell int) int {
	for _, n := range newestFirst.Scan(ctx, understudy.Path(keyOf(cell))) {
		return int(n.GetValue())
	}
	return 0
}

// addRecent records that a cell's ledger has grown to length n, which adds, changes and deletes
// index entries. It describes any disagreement among n, the rows and the index.
func addRecent(ctx context.Context, cell int, n int64) (problem string) {
	const rows = 5
	key := keyOf(cell)
	before := indexedLength(ctx, cell)
	recent.Put(ctx, understudy.Key(understudy.Path(key), n%rows), wrapperspb.Int64(n))
	if n%3 == 0 {
		recent.Delete(ctx, understudy.Key(understudy.Path(key), (n+2)%rows))
	}
	var scanned, indexed []int64
	for _, row := range recent.Scan(ctx, understudy.Path(key)) {
		scanned = append(scanned, row.GetValue())
	}
	for _, row := range newestFirst.Scan(ctx, understudy.Path(key), understudy.Reverse()) {
		indexed = append(indexed, row.GetValue())
	}
	slices.Sort(scanned)
	if int64(before) != n-1 || !slices.Equal(scanned, indexed) {
		return fmt.Sprintf("%s: length %d after %d, rows %v, index %v;", badIndexMark, n, before, scanned, indexed)
	}
	return ""
}

const badIndexMark = "bad index"
