package main

import (
	"context"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
)

// startBackup starts a backup of the service shop, and returns once that waits for an etcd that
// never answers. stop interrupts it.
func startBackup(t *testing.T, dir string, flags ...string) (stop func()) {
	t.Helper()
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	args := append([]string{"backup", "shop", dir, "--etcd", silent.Addr().String(), "--timeout", "1h"}, flags...)
	var running sync.WaitGroup
	running.Go(func() {
		defer silent.Close()
		run(ctx, args, io.Discard, io.Discard)
	})
	t.Cleanup(running.Wait)

	conn, err := silent.Accept()
	if err != nil {
		t.Fatal("the backup has ended without connecting to etcd:", err)
	}
	return func() {
		cancel()
		_ = conn.Close() // the run is ending anyway
		running.Wait()
	}
}

func createFiles(t *testing.T, dir string, names ...string) {
	t.Helper()
	for _, name := range names {
		path := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func listFiles(t *testing.T, dir string) (names []string) {
	t.Helper()
	entries, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}

	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}

func TestBackupDeletesTheFilesOfKilledRuns(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	others := []string{
		"shop-2-20200101T000000.000Z.lock", "shop-2-20200101T000000.000Z.snap.1.part", // another service
		"shop-20200103T000000.000Z.snap",        // its run was killed after it had saved this
		"shop-20200104T000000.000Z.snap.1.part", // its run has no lock file
		"shop-notes.lock", "shop-notes.part",
	}
	createFiles(t, dir, others...)
	createFiles(t, dir,
		"shop-20200101T000000.000Z.lock", "shop-20200101T000000.000Z.snap.1.part",
		"shop-20200102T000000.000Z.lock", "shop-20200102T000000.000Z.1.part/shard.snap",
		"shop-20200103T000000.000Z.lock")
	all := listFiles(t, dir)

	startBackup(t, dir)()
	if got := listFiles(t, dir); !slices.Equal(got, all) {
		t.Errorf("without --keep: got the files %q, want %q", got, all)
	}

	startBackup(t, dir, "--keep", "1")()
	if got := listFiles(t, dir); !slices.Equal(got, others) {
		t.Errorf("got the files %q, want %q", got, others)
	}
}

func TestBackupKeepsTheFilesOfARunInProgress(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	stop := startBackup(t, dir)
	defer stop()

	locks := listFiles(t, dir)
	if len(locks) != 1 {
		t.Fatalf("got the files %q, want one lock file", locks)
	}
	part := strings.TrimSuffix(locks[0], ".lock") + ".snap.1.part"
	createFiles(t, dir, part)

	if err := deleteKilledRuns(io.Discard, dir, "shop"); err != nil {
		t.Fatal(err)
	}
	if got, want := listFiles(t, dir), []string{locks[0], part}; !slices.Equal(got, want) {
		t.Errorf("got the files %q, want %q", got, want)
	}
}
