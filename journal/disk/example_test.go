package disk_test

import (
	"fmt"
	"io"
	"log"
	"os"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
)

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

// An application passes the journal to replica.WithJournal, which makes the other calls shown here.
func ExampleOpen() {
	dir, err := os.MkdirTemp("", "journal")
	check(err)
	defer os.RemoveAll(dir)
	j, err := disk.Open(dir, disk.Sync)
	check(err)

	check(j.Reset(journal.Owner{Group: 7, Service: "counter", Replica: "a"}, 1, nil))
	covered := j.Append([]byte("add 1"))
	j.Append([]byte("add 2"))
	checkpoint, err := j.NewCheckpoint()
	check(err)
	_, err = io.WriteString(checkpoint, "total 1")
	check(err)
	check(checkpoint.Commit(covered))
	check(checkpoint.Close())
	check(j.Close())

	// After a restart, only the records after the checkpoint remain.
	j, err = disk.Open(dir, disk.Sync)
	check(err)
	defer j.Close()
	contents, err := j.Load()
	check(err)
	for record, err := range contents.Records {
		check(err)
		fmt.Println(string(record))
	}
	// Output: add 2
}

func ExampleInspect() {
	dir, err := os.MkdirTemp("", "journal")
	check(err)
	defer os.RemoveAll(dir)
	j, err := disk.Open(dir, disk.Async)
	check(err)
	check(j.Reset(journal.Owner{Group: 7, Service: "counter", Replica: "a"}, 1, nil))
	check(j.Close())

	check(disk.Inspect(dir, func(contents journal.Contents, durability string) error {
		fmt.Println(contents.Owner, durability, contents.Incarnations)
		return contents.Corrupt
	}))
	// Output: a of group counter (7) async [1]
}
