package cluster

import (
	"context"
	"os"
	"path/filepath"
	"sync"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// build compiles test/harness/cmd/ledger once per test process and returns the binary's path.
var build = sync.OnceValues(func() (string, error) {
	dir, err := os.MkdirTemp("", "understudy-e2e-")
	if err != nil {
		return "", err
	}
	built = dir
	binary := filepath.Join(dir, "ledger")
	return binary, process.Build(context.Background(), binary,
		"github.com/understudy-rpc/understudy/test/harness/cmd/ledger", process.RaceFlag)
})

var built string // temporary directory created by build

// Clean removes the compiled binary. Call it after all tests have finished.
func Clean() { _ = os.RemoveAll(built) } // best effort
