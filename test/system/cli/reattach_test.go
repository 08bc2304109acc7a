//go:build unix

package cli

import (
	"fmt"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/understudy-rpc/understudy/election"
)

// TestReattach runs the reattach commands of docs/operations/runbooks/etcd-lost.md.
func TestReattach(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	defer env.start("a")() // stop before the second etcd does
	env.call(1)
	client, err := election.DialAs([]string{env.etcd.Addr}, env.tls, "", "")
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	before, err := election.NewEtcd(client, "test").Read(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	wantOutput(t, exitFailed, "already has|no replica has registered", "reattach", "test")

	if _, err := client.Delete(t.Context(), election.DefaultPrefix, clientv3.WithPrefix()); err != nil {
		t.Fatal(err)
	}
	for now := (election.State{}); len(now.Replicas) == 0; time.Sleep(50 * time.Millisecond) {
		if now, err = election.NewEtcd(client, "test").Read(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	wantOutput(t, exitNoPrimary, "use understudyctl reattach", "status", "test")
	waitForOutput(t, "re-attached", "reattach", "test", "--without", "c")

	env.startEtcd()
	env.setEnv()
	wantOutput(t, exitFailed, "use --move", "reattach", "test")
	wantOutput(t, exitOK, "re-attached", "reattach", "test", "--etcd", env.etcd.Addr, "--move", env.peerAddr)
	waitForOutput(t, fmt.Sprintf("%x", before.Group.ID), "status", "test")
}
