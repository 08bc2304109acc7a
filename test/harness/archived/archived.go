// Package archived gives the replicas of a test cluster real journals and an archive, so that a
// test can search their files.
package archived

import (
	"path/filepath"
	"testing"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// Journals gives each replica a journal below dir, with an archive in store.
func Journals(t *testing.T, dir string, store archive.Store) understudytest.Option {
	var opened []journal.Journal
	t.Cleanup(func() {
		for _, j := range opened {
			_ = j.Close() // the test has read the files
		}
	})
	return understudytest.EachReplica(func(host string) []replica.Option {
		d, err := disk.Open(filepath.Join(dir, host), disk.Sync)
		if err != nil {
			t.Fatal(err)
		}
		j, err := archive.Wrap(d, store)
		if err != nil {
			t.Fatal(err)
		}
		opened = append(opened, j)
		return []replica.Option{replica.WithJournal(j)}
	})
}
