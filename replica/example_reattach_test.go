package replica_test

import (
	"context"
	"fmt"
	"log"

	"github.com/understudy-rpc/understudy/election/memory"
)

func ExampleReplica_Reattach() {
	ctx, store := context.Background(), memory.NewStore()
	a := startReplica(store, "a")
	if err := a.Ready(ctx); err != nil {
		log.Fatal(err)
	}

	store.Restore(nil) // etcd is replaced by an empty one
	fmt.Println(a.Reattach(ctx))
	_ = a.Stop(ctx)
	// Output: <nil>
}
