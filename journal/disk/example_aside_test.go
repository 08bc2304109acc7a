package disk_test

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
)

// A journal that was set aside is an ordinary journal, suitable for understudyctl snapshot restore.
func ExampleJournal_SetAside() {
	dir, err := os.MkdirTemp("", "journal")
	check(err)
	defer os.RemoveAll(dir)
	j, err := disk.Open(dir, disk.Sync)
	check(err)
	defer j.Close()
	check(j.Reset(journal.Owner{Group: 7, Service: "greeter", Replica: "a"}, 1, nil))

	location, err := j.SetAside(100)
	check(err)
	old, err := disk.Open(location, disk.Sync)
	check(err)
	defer old.Close()
	contents, err := old.Load()
	check(err)
	fmt.Println(filepath.Base(location), "belongs to", contents.Owner)
	// Output: ahead-1-100-entries belongs to a of group greeter (7)
}
