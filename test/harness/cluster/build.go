package cluster

import (
	"context"
	"os"
	"path/filepath"
	"sync"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// build returns the path of cmd/journal's binary, built once for a test process, in a directory
// that Clean removes.
var build = sync.OnceValues(func() (string, error) {
	dir, err := os.MkdirTemp("", "understudy-e2e-")
	if err != nil {
		return "", err
	}
	built = dir
	binary := filepath.Join(dir, "ledger")
	return binary, process.Build(context.Background(), binary,
		"github.com/understudy-rpc/understudy/test/cmd/ledger", process.RaceFlag)
})

var built string // the directory; set by build

// Clean removes what was built, after all tests.
func Clean() { _ = os.RemoveAll(built) } // what stays behind is in the system's temporary directory
