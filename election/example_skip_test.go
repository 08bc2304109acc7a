package election_test

import (
	"context"
	"fmt"
	"log"

	"github.com/understudy-rpc/understudy/election/memory"
)

// An operator's tool skips the entry that the replicas have reported in replica.Status.Poison.
func ExampleElection_skip() {
	// in production: election.NewEtcd
	ctx := context.Background()
	store := memory.NewStore().Client("greeter")
	if err := store.Skip(ctx, "call-42-9f3a61c0", true); err != nil {
		log.Fatal(err)
	}
	state, err := store.Read(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(state.Skipped)
	// Output: [call-42-9f3a61c0]
}
