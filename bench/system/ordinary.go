package system

import (
	"context"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/counter"
)

// ordinarySystems compare ordinary with deterministic handlers. Those with server.Main have synced
// journals and mutual TLS. The other two allow a delay.
var ordinarySystems = []System{
	withWorkload(mainSystem("trivial-deterministic", deployment{journal: true}), Workload{Tables: true}),
	withWorkload(mainSystem("trivial-ordinary", deployment{journal: true}), Workload{Tables: true, Ordinary: true}),
	withWorkload(mainSystem("large-deterministic", deployment{journal: true}), Workload{Tables: true, isLarge: true}),
	withWorkload(mainSystem("large-ordinary", deployment{journal: true}),
		Workload{Tables: true, isLarge: true, Ordinary: true}),
	withWorkload(understudyAt(understudy.Stable, "hops-deterministic"), Workload{Tables: true}),
	withWorkload(understudyAt(understudy.Stable, "hops-ordinary"), Workload{Tables: true, Ordinary: true}),
}

// The large handler reads 20 rows and writes 3, of which one is the counter.
const (
	detailReads  = 19
	detailWrites = 2
	detailText   = "a description of about sixty bytes, as a real row has one"
)

var detailTable = understudy.NewTable[*counter.AddRequest]("details")

// touchRows is the part of the large handler that uses the rows below the key. The first call with
// a key creates all of them.
func touchRows(ctx context.Context, r *counter.AddRequest) {
	for i := range detailReads {
		key := understudy.Key(r.GetKey(), i)
		row, exists := detailTable.Get(ctx, key)
		if i < detailWrites || !exists {
			detailTable.Put(ctx, key, &counter.AddRequest{Key: detailText, Delta: row.GetDelta() + r.GetDelta()})
		}
	}
}
