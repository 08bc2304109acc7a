package replica_test

import (
	"context"
	"fmt"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/replica"
)

// Without the option, the second run would wait for the first one's state.
func ExampleWithDevelopment() {
	store := memory.NewStore()
	for range 2 {
		r := startReplica(store, "a", replica.WithDevelopment())
		fmt.Println(r.Status().Role)
		_ = r.Stop(context.Background())
	}
	// Output:
	// primary
	// primary
}

func ExampleWithNeverPrimary() {
	ctx := context.Background()
	store := memory.NewStore()
	near := startReplica(store, "near")
	far := startReplica(store, "far", replica.WithNeverPrimary())
	fmt.Println(near.Handover(ctx, "far"))
	_ = far.Stop(ctx)
	_ = near.Stop(ctx)
	// Output: replica: Handover: replica: the successor is marked never-primary
}
