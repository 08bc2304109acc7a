package replica_test

import (
	"context"
	"fmt"
	"log"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// This replica runs in another region. Calls do not wait for it, and it never becomes the primary.
func ExampleWithQuorumCommit() {
	j := fakedisk.NewUnlimited(journal.Sync, 0).Open() // in your program: disk.Open
	defer j.Close()

	r, err := replica.New(context.Background(), "greeter", replica.Stateless(),
		replica.WithName("distant"),
		replica.WithStore(memory.NewStore()),
		replica.WithJournal(j),
		replica.WithQuorumCommit(), // at every replica
		replica.WithNeverPrimary(), // only at this one
	)
	if err != nil {
		log.Panic(err)
	}

	fmt.Println(r.Status().Name)
	// Output: distant
}
