//go:build unix

package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
)

// counter is a service whose snapshot is padded to span many chunks.
type counter struct{ atomic.Int64 }

const counterAdd = "/test.Counter/Add"

var counterDesc = testservice.Describe("test.Counter",
	testservice.Unary("Add", func(c *counter, _ context.Context, in *emptypb.Empty) (*emptypb.Empty, error) {
		c.Add(1)
		return in, nil
	}),
	testservice.Unary("AddLater", func(_ *counter, ctx context.Context, in *emptypb.Empty) (*emptypb.Empty, error) {
		for _, key := range []string{"a/1", "a/2", "b"} {
			addLater.Set(ctx, understudy.Path(key), understudy.Now(ctx))
		}
		return in, nil
	}))

func (c *counter) Snapshot() (func(io.Writer) error, error) {
	n := c.Load()
	return func(w io.Writer) error {
		_, err := fmt.Fprintf(w, "%300000d", n)
		return err
	}, nil
}

func (c *counter) Restore(r io.Reader) error {
	var n int64
	defer func() { c.Store(n) }()
	return json.NewDecoder(r).Decode(&n)
}

func (env *testEnv) wantCount(want int64) {
	env.t.Helper()
	if got := env.state.Load(); got != want {
		env.t.Fatalf("count = %d, want %d", got, want)
	}
}

// startOnDisk is like start, with a journal in dir.
func (env *testEnv) startOnDisk(name, dir string, opts ...replica.Option) (stop func()) {
	j, err := disk.Open(dir, disk.Async)
	if err != nil {
		env.t.Fatal(err)
	}
	env.t.Cleanup(func() { _ = j.Close() })
	stopReplica := env.start(name, append(opts, replica.WithJournal(j))...)
	return func() {
		stopReplica()
		_ = j.Close()
	}
}

// groupID returns the ID of the group in etcd, or "".
func groupID() string {
	var now statusOutput
	_, out, _ := ctl("status", "test", "--output", "json")
	_ = json.Unmarshal([]byte(out), &now)
	return now.ID
}

// A deposed primary would answer too, so the operator must learn what the command has assumed.
func TestSaveFromAnAddressWarnsOfASuccessor(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	env.stateful = true
	env.start("a")
	env.invoke(counterAdd, 1)

	var now struct{ Replicas []struct{ PeerAddr string } }
	_, out, _ := ctl("status", "test", "--output", "json")
	if err := json.Unmarshal([]byte(out), &now); err != nil || len(now.Replicas) != 1 {
		t.Fatalf("got the status %s, %v; want one replica", out, err)
	}

	file := filepath.Join(t.TempDir(), "test.snap")
	wantOutput(t, exitOK, `checksum .*if another one has taken over`,
		"snapshot", "save", "test", file, "--from", now.Replicas[0].PeerAddr)
}

// A group in memory is restored into a new cluster with disks, and then from its journal.
func TestSnapshotCommands(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	env.stateful = true
	files := t.TempDir()
	dir := t.TempDir()
	file := filepath.Join(files, "test.snap")
	short := filepath.Join(files, "short.snap")
	stop := env.start("a", replica.WithVersion("1"))
	env.invoke(counterAdd, 3)
	wantOutput(t, exitOK, `checksum +[0-9a-f]{64}`, "snapshot", "save", "test", file)
	wantOutput(t, exitFailed, `is running`, "snapshot", "restore", "test", file, "--replaces", groupID())
	stop()
	wantOutput(t, exitFailed, `the replica at`, "snapshot", "save", "test", file, "--from", "127.0.0.1:1")
	wantOutput(t, exitOK, `"Versions": "1"`, "snapshot", "status", file, "--output", "json")
	if left, _ := os.ReadDir(files); len(left) != 1 {
		t.Errorf("a failed save left %v", left)
	}
	wantOutput(t, exitFailed, `pass --replaces`, "snapshot", "restore", "test", file)

	env.query = "?prefix=/new/"
	t.Setenv("UNDERSTUDY_ETCD_PREFIX", "/new/")
	b, _ := os.ReadFile(file)
	if err := os.WriteFile(short, b[:len(b)/2], 0o600); err != nil {
		t.Fatal(err)
	}
	wantOutput(t, exitFailed, `truncated`, "snapshot", "restore", "test", short)
	wantOutput(t, exitFailed, `belongs to group "test"`, "snapshot", "restore", "other", file)
	wantOutput(t, exitNoPrimary, `has no group`, "status", "test")

	var restore sync.WaitGroup
	prompted, cancel := context.WithCancel(t.Context())
	restore.Go(func() {
		defer cancel()
		out := &lineLimiter{left: 1, cancel: cancel}
		if code := run(t.Context(), []string{"snapshot", "restore", "test", file}, out, out); code != exitOK {
			t.Errorf("exit code %d: %s", code, &out.buf)
		}
	})
	<-prompted.Done()
	wantOutput(t, exitNoPrimary, `reserved for snapshot restore`, "status", "test")
	stop = env.startOnDisk("a", dir, replica.WithVersion("1"), replica.WithoutBootstrap(),
		replica.WithLevel(understudy.Stable))
	restore.Wait()
	env.wantCount(3)

	env.invoke(counterAdd, 2)
	stop()
	env.startOnDisk("a-remote", t.TempDir(), replica.WithVersion("1"), replica.WithNeverPrimary())
	env.startOnDisk("b", t.TempDir(), replica.WithVersion("1"))
	wantOutput(t, exitOK, `b is the primary`, "snapshot", "restore", "test", dir, "--replaces", groupID())
	env.wantCount(5)
}

func TestBackupAndPipes(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	env.stateful = true
	stop := env.start("a")
	env.invoke(counterAdd, 3)

	dir := t.TempDir()
	others := []string{"test-2-20200101T000000.000Z.snap", "test-notes", "test-20200101T000000.000Z.snap"}
	for _, name := range others {
		if err := os.WriteFile(filepath.Join(dir, name), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	wantFiles := func(n int) {
		t.Helper()
		if left, _ := os.ReadDir(dir); len(left) != len(others)+n {
			t.Errorf("the directory has %v, want %d backups and %v", left, n, others)
		}
	}
	wantOutput(t, exitOK, `saved `, "backup", "test", dir)
	wantOutput(t, exitOK, `saved `, "backup", "test", dir)
	wantOutput(t, exitOK, `saved .*\nkeeping .*test-20200101T.*\ndeleting `, "backup", "test", dir, "--keep", "2")
	wantFiles(2)

	// Backups from a clock that was ahead must not displace the newest ones.
	future := filepath.Join(t.TempDir(), "test-29990101T000000.000Z.snap")
	wantOutput(t, exitOK, `checksum`, "snapshot", "save", "test", future)
	wantOutput(t, exitOK, `saved `, "backup", "test", filepath.Dir(future))
	wantOutput(t, exitOK, `saved `, "backup", "test", filepath.Dir(future), "--keep", "2")
	if left, _ := os.ReadDir(filepath.Dir(future)); len(left) != 3 {
		t.Errorf("the directory has %v, want the two newest backups and the future one", left)
	}

	code, snapshot, summary := ctl("snapshot", "save", "test", "-")
	if code != exitOK || !strings.Contains(summary, "checksum") {
		t.Fatalf("exit code %d: %s", code, summary)
	}
	id := groupID()
	stop()
	wantOutput(t, exitFailed, ``, "backup", "test", dir, "--keep", "1")
	wantFiles(2)

	env.startOnDisk("b", t.TempDir())
	restore := exec.CommandContext(t.Context(), binary, "snapshot", "restore", "test", "-", "--replaces", id)
	restore.Stdin = strings.NewReader(snapshot)
	if out, err := restore.CombinedOutput(); err != nil {
		t.Fatalf("restore: %v: %s", err, out)
	}
	env.wantCount(3)

	// The new group's backups do not replace those of the old one.
	wantOutput(t, exitOK, `keeping `, "backup", "test", dir, "--keep", "1")
	wantFiles(3)
}
