package disk_test

import (
	"fmt"
	"log"
	"os"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
)

func ExampleJournal_Stats() {
	dir, err := os.MkdirTemp("", "journal")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)
	j, err := disk.Open(dir, disk.Sync)
	if err != nil {
		log.Fatal(err)
	}
	defer j.Close()
	before := j.Stats()
	err = j.Reset(journal.Owner{Group: 1, Service: "greeter", Replica: "a", Secret: make([]byte, 32)}, 1, nil)
	after := j.Stats()
	fmt.Println(err, after.Syncs > before.Syncs, after.Bytes > 0, after.FreeBytes > 0)
	// Output: <nil> true true true
}
