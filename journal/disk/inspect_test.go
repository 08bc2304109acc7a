package disk

import (
	"errors"
	"os"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/understudy-rpc/understudy/journal"
)

// deniedOwnerFS denies access to the GROUP file.
type deniedOwnerFS struct{ vfs.FS }

func (fs deniedOwnerFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	if fs.PathBase(name) == groupName {
		return nil, os.ErrPermission
	}
	return fs.FS.Open(name, opts...)
}

// An unreadable journal must not appear to be empty.
func TestInspectReturnsScanError(t *testing.T) {
	t.Parallel()
	d := directory{deniedOwnerFS{vfs.Default}, "testdata/format5"}
	err := d.inspect(func(journal.Contents, string) error {
		t.Error("inspect called visit for an unreadable journal")
		return nil
	})
	if !errors.Is(err, os.ErrPermission) {
		t.Errorf("inspect = %v, want a permission error", err)
	}
}
