// Package benchtest lets a test binary serve as the processes of a fleet.
package benchtest

import (
	"maps"
	"os"
	"testing"

	"go.uber.org/goleak"

	"github.com/understudy-rpc/understudy/bench/client"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// Main runs the tests and checks for leaked goroutines. If the first argument is server, client or
// a key of more, it runs that command instead.
func Main(m *testing.M, more map[string]cli.Command) {
	children := map[string]cli.Command{"server": system.ServerMain, "client": client.Main}
	maps.Copy(children, more)
	if len(os.Args) > 1 && children[os.Args[1]] != nil {
		err := children[os.Args[1]](os.Args[2:], os.Stdout, os.Stderr)
		os.Exit(cli.ExitCode(err, os.Stderr))
	}
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/understudy-rpc/understudy/internal/testutil/process.startAll"))
}

// StartEtcd returns the address of an etcd that runs until the test ends. It skips a short test.
func StartEtcd(t *testing.T) string {
	t.Helper()
	if testing.Short() {
		t.Skip("starts etcd and many processes")
	}
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		if err := etcd.Stop(); err != nil {
			t.Error(err)
		}
	})
	return etcd.Addr
}
