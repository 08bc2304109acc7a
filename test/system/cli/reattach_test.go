//go:build unix

package cli

import (
	"fmt"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/understudy-rpc/understudy/election"
)

// TestReattach runs the reattach commands of docs/runbooks/etcd-lost.md.
func TestReattach(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	defer env.start("a")() // stop before the second etcd does
	env.call(1)
	client, err := election.Dial([]string{env.etcd.Addr}, env.tls, "", "")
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

// A reservation ends the roles of the group's replicas, and prevents reattach.
func TestReplaceGroupReservesOnlyTheNameOfAStoppedGroup(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	client, err := election.Dial([]string{env.etcd.Addr}, env.tls, "", "")
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	read := func(group string) election.State {
		view, err := election.NewEtcd(client, group).Read(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		return view
	}
	awaitRegistered := func(n int) {
		for len(read("test").Replicas) != n {
			time.Sleep(50 * time.Millisecond)
		}
	}
	stop := env.start("a")
	env.call(1)
	id := fmt.Sprintf("%x", read("test").Group.ID)
	if _, err := client.Delete(t.Context(), election.DefaultPrefix, clientv3.WithPrefix()); err != nil {
		t.Fatal(err)
	}
	awaitRegistered(1)

	t.Run("sharded service", func(t *testing.T) {
		shards := election.ShardMap{Version: 1, Groups: []string{"bank.s1"}, Owners: make([]uint8, election.Slots)}
		if err := election.NewEtcd(client, "bank").SetShardMap(t.Context(), shards); err != nil {
			t.Fatal(err)
		}
		wantOutput(t, exitNoPrimary, "name one of its groups", "replace-group", "bank", "a", "--replaces", id)
		if g := read("bank").Group; !g.IsZero() {
			t.Errorf("the command has created group %+v", g)
		}
	})

	_, _, message := ctl("replace-group", "test", "a", "--replaces", id)
	if !read("test").Group.IsZero() {
		t.Fatalf("the command has discarded a running group: %s", message)
	}
	stop()
	awaitRegistered(0)
	wantOutput(t, exitFailed, "repeat this command", "replace-group", "test", "a", "--replaces", id)
	wantOutput(t, exitNoPrimary, "reserved for replace-group", "status", "test")
	env.start("a")
	awaitRegistered(1)
	wantOutput(t, exitOK, "a is the primary of the new group", "replace-group", "test", "a", "--replaces", id)
}
