package journal_test

import (
	"context"
	"fmt"
	"log"

	"github.com/understudy-rpc/understudy/journal"
)

// A replica appends a record, and waits until it is durable before acknowledging it.
func ExampleJournal() {
	var j journal.Journal = new(journal.Memory)
	defer j.Close()
	if err := j.Reset(journal.Owner{Group: 7, Service: "counter", Replica: "a"}, 1, nil); err != nil {
		log.Fatal(err)
	}

	n := j.Append([]byte("add 1"))
	j.RequestSync()
	durable, err := j.WaitDurable(context.Background(), n-1)
	fmt.Println(j.Durability(), durable >= n, err)
	// Output: memory true <nil>
}
