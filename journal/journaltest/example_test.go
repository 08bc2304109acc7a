package journaltest_test

import (
	"fmt"
	"log"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/journaltest"
)

// A History detects a journal that loses durable data, as journal.Memory does by design.
func ExampleHistory() {
	j := new(journal.Memory)
	history := journaltest.NewHistory(journal.Owner{Group: 7, Service: "counter", Replica: "a"}, 1)
	if err := history.Play(j, 20); err != nil {
		log.Fatal(err)
	}
	guaranteed := history.Guaranteed(false)

	// A real test crashes and reopens the journal here.
	contents, err := j.Load()
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("data lost:", history.Check(contents, guaranteed) != nil)
	// Output: data lost: true
}
