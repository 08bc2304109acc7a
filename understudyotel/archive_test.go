package understudyotel

import (
	"slices"
	"testing"

	"go.opentelemetry.io/otel/attribute"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// The alert UnderstudyPrimaryWithoutArchive depends on this.
func TestOnlyAReplicaWithAnArchiveExportsItsMetrics(t *testing.T) {
	var got []int64
	emit := func(value int64, _ ...attribute.KeyValue) { got = append(got, value) }
	observe := ofArchive(func(s journal.ArchiveStatus) int64 { return int64(s.Gaps) })

	observe(replica.Status{}, emit)
	observe(replica.Status{Archive: &journal.ArchiveStatus{Gaps: 2}}, emit)
	if !slices.Equal(got, []int64{2}) {
		t.Errorf("got the values %v, want only 2", got)
	}
}
