package replica_test

import (
	"context"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/election/memory"
)

func ExampleReplica_Reattach() {
	ctx := context.Background()
	store := memory.NewStore()
	a := startReplica(store, "a")
	for len(a.Status().InSync) == 0 || a.Ready(ctx) != nil {
		time.Sleep(time.Millisecond)
	}

	store.Restore(nil) // etcd is replaced by an empty one
	fmt.Println(a.Reattach(ctx))
	_ = a.Stop(ctx)
	// Output: <nil>
}
