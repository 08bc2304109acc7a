package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// A replica comes back, and so do all, with the state that they had.
func TestComeBack(t *testing.T) {
	if testing.Short() {
		t.Skip("starts an etcd and many processes")
	}
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := etcd.Stop(); err != nil {
			t.Error(err)
		}
	}()
	s, _ := findSystem("sync")
	f, err := startFleet(t.Context(), s, joinCase{bulk: 2}.config(), etcd.Addr)
	defer f.stop()
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []joinCase{{}, {primary: true}, {all: true}} {
		b, err := f.comeBack(t.Context(), c, 100*time.Millisecond)
		if err != nil {
			t.Fatalf("%+v: %v", c, err)
		}
		if b.Within <= 0 || b.Before <= 0 || (b.Meanwhile > 0) == c.all || b.Joiner == 0 || b.Others == 0 {
			t.Errorf("%+v: %+v", c, b)
		}
	}
}

// The whole section, from figures that were made up.
func TestWriteJoins(t *testing.T) {
	t.Parallel()
	small := []comeback{{Joiner: 50 << 20, Others: 60 << 20}, {Joiner: 55 << 20, Others: 55 << 20}}
	large := []comeback{{Within: 2 * time.Second, Before: 2, Meanwhile: 3, Joiner: 150 << 20, Others: 70 << 20}}
	folder, c := t.TempDir(), joinCase{name: "a backup", goal: 3, slower: 2, more: 64}
	if err := writeJoins(folder, &conditions{}, c.findings(large, small)); err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(filepath.Join(folder, resultsFile))
	if err != nil {
		t.Fatal(err)
	}
	for _, part := range []string{
		"| a backup, s | 2.00 (2.00 - 2.00) | ≤ 3.00: met |", "before | 1.50 (1.50 - 1.50) | ≤ 2.00: met |",
		"| - its memory, MiB more than with no state | 100 (100 - 100) | ≤ 64: MISSED |",
		"more | 15 (15 - 15) | ≤ 64: met |",
	} {
		if !strings.Contains(string(got), part) {
			t.Errorf("%q is missing in\n%s", part, got)
		}
	}
}
