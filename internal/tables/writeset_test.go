package tables

import (
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/internal/wire"
)

func TestScanBuildsAnOverlayOnlyForAWrittenTable(t *testing.T) {
	t.Parallel()
	names := []string{"s", "t", "t!", "tt", "u"}
	for subset := range 1 << len(names) {
		for i, scanned := range names {
			tx := filledStore(t, 0, names...).Begin(wire.Protocol, nil)
			for j, table := range names {
				if subset>>j&1 != 0 {
					tx.Put(table, "key", text(""))
				}
			}

			var want []string
			isWritten := subset>>i&1 != 0
			if isWritten {
				want = []string{"key"}
			}
			got := keysOf(tx, Query{Table: scanned})
			if hasOverlay := tx.rows != nil; hasOverlay != isWritten || !slices.Equal(got, want) {
				t.Errorf("writes %05b, table %q: keys %q, want %q; overlay: %t", subset, scanned, got, want, hasOverlay)
			}
		}
	}
}
