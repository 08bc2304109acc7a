package system

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/shop"
)

// A Raft node that took no snapshot would be measured without a cost that Understudy pays.
func TestEachNodeTakesASnapshotInADefaultRunOfOrders(t *testing.T) {
	t.Parallel()
	const nodes, rows, warmUp, calls = 3, 200_000, 5000, 160_000
	for id := range uint64(nodes) {
		schedule := newSnapshotSchedule(control.Peer{ID: id + 1}, nodes)
		snapshots := 0
		for n := range warmUp + calls {
			entrySize := 1 + proto.Size(shop.NthRequest(uint64(n), rows/shop.RowsPerCustomer))
			if schedule.add(entrySize, (rows+n)*shop.MeanRowSize) && n >= warmUp {
				snapshots++
			}
		}
		if snapshots == 0 {
			t.Errorf("node %d has taken no snapshot", id+1)
		}
	}
}
