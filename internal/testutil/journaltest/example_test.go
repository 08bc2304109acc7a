package journaltest_test

import (
	"fmt"
	"log"

	"github.com/understudy-rpc/understudy/internal/testutil/journaltest"
	"github.com/understudy-rpc/understudy/journal"
)

// A Workload detects a journal that loses durable data, as journal.Memory does by design.
func ExampleWorkload() {
	j := new(journal.Memory)
	workload := journaltest.NewWorkload(journal.Owner{Group: 7, Service: "counter", Replica: "a"}, 1)
	if err := workload.Play(j, 20); err != nil {
		log.Fatal(err)
	}
	guaranteed := workload.Guaranteed(false)

	// A real test crashes and reopens the journal here.
	contents, err := j.Load()
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("data lost:", workload.Check(contents, guaranteed) != nil)
	// Output: data lost: true
}
