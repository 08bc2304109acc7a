//go:build unix

package disk

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/journal"
)

// openWithState opens a journal in dir and gives it a checkpoint and a record.
func openWithState(t *testing.T, dir string, d journal.Durability) *Journal {
	t.Helper()
	j, err := Open(dir, d)
	must(t, err)
	t.Cleanup(func() { _ = j.Close() })
	resetState(t, j, "first")
	return j
}

func resetState(t *testing.T, j *Journal, state string) {
	t.Helper()
	c, err := j.NewCheckpoint()
	must(t, err)
	_, err = io.WriteString(c, state)
	must(t, errors.Join(err, j.Reset(testOwner, 1, c), c.Close(), appendDurably(j, "after "+state)))
}

func appendDurably(j *Journal, record string) error {
	j.Append([]byte(record))
	return j.queue.flush()
}

// overwrite copies the files that match a pattern in place, like cp.
func overwrite(from, to, pattern string) error {
	paths, err := filepath.Glob(filepath.Join(from, pattern))
	for _, path := range paths {
		b, readErr := os.ReadFile(path)
		err = errors.Join(err, readErr, os.WriteFile(to+strings.TrimPrefix(path, from), b, 0o600))
	}
	return err
}

func TestChangedStorageFailsJournal(t *testing.T) {
	t.Parallel()
	for i, tc := range []struct {
		name   string
		idle   bool // only the periodic check can detect the change
		change func(dir, old string) error
	}{
		{"deleted", false, func(dir, _ string) error { return os.RemoveAll(dir) }},
		{"renamed", false, func(dir, _ string) error { return os.Rename(dir, dir+".moved") }},
		{"replaced", false, func(dir, old string) error {
			return errors.Join(os.Rename(dir, dir+".moved"), os.Rename(old, dir))
		}},
		{"empty mount point", false, func(dir, _ string) error {
			return errors.Join(os.Rename(dir, dir+".moved"), os.Mkdir(dir, 0o700))
		}},
		{"overwritten", false, func(dir, old string) error { return overwrite(old, dir, "log/*.log") }},
		{"overwritten while idle", true, func(dir, old string) error { return overwrite(old, dir, "log/*.log") }},
		{"checkpoint deleted", true, func(dir, _ string) error {
			return os.RemoveAll(filepath.Join(dir, checkpointsName))
		}},
		{"owner truncated", true, func(dir, _ string) error { return os.Truncate(filepath.Join(dir, groupName), 0) }},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			dir := filepath.Join(t.TempDir(), "data")
			old := filepath.Join(t.TempDir(), "old")
			j := openWithState(t, dir, []journal.Durability{Sync, Async}[i%2])
			must(t, os.CopyFS(old, os.DirFS(dir)))
			must(t, appendDurably(j, "not in the copy"))
			durable := j.queue.durableUpTo()
			must(t, tc.change(dir, old))
			if !tc.idle {
				j.Append([]byte("must not be acknowledged"))
				j.RequestSync()
			}
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
			defer cancel()
			if _, err := j.WaitDurable(ctx, durable); err == nil || !strings.Contains(err.Error(), "storage changed") {
				t.Errorf("WaitDurable = %v, want a storage change error", err)
			}
		})
	}
}

func TestHarmlessChangesDoNotFailJournal(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	j := openWithState(t, dir, Async)
	location, err := j.SetAside(1)
	group := filepath.Join(dir, groupName)
	must(t, errors.Join(err, os.RemoveAll(location), os.RemoveAll(filepath.Join(dir, ballastName)),
		os.Chmod(group, 0o400), os.Chtimes(group, time.Now(), time.Now())))
	for range 48 { // enough for several segments
		must(t, errors.Join(appendDurably(j, strings.Repeat("x", 1<<20)), j.guard.checkAll()))
	}
	resetState(t, j, "second")
	must(t, j.guard.checkAll())
}

func TestCopiedDirectoryIsDetected(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	must(t, openWithState(t, dir, Sync).Close())
	must(t, errors.Join(os.CopyFS(dir+".copy", os.DirFS(dir)), os.Rename(dir, dir+".moved")))
	for path, want := range map[string]bool{dir + ".copy": true, dir + ".moved": false} {
		j, err := Open(path, Sync)
		must(t, err)
		if p, err := j.Load(); p.Copied != want || err != nil {
			t.Errorf("%s: Copied = %v, %v; want %v", path, p.Copied, err, want)
		}
		resetState(t, j, "second")
		if p, err := j.Load(); p.Copied || err != nil {
			t.Errorf("%s after a new checkpoint: Copied = %v, %v; want false", path, p.Copied, err)
		}
		must(t, j.Close())
	}
}

func TestSetAsideRetainsNewestAndLargest(t *testing.T) {
	t.Parallel()
	for _, d := range []journal.Durability{Sync, Async} {
		dir := t.TempDir()
		j := openWithState(t, dir, d)
		var locations []string
		var states []loaded
		for i, entries := range []uint64{1, 100, 3, 2} {
			state, _, err := readAll(j)
			must(t, err)
			location, err := j.SetAside(entries)
			must(t, err)
			locations = append(locations, location)
			states = append(states, state)
			resetState(t, j, fmt.Sprint("state ", i))
		}
		left, err := filepath.Glob(filepath.Join(dir, "ahead*"))
		if want := []string{locations[1], locations[3]}; !slices.Equal(left, want) || err != nil {
			t.Fatalf("copies: %v, %v; want %v", left, err, want)
		}
		for _, i := range []int{1, 3} {
			old, err := Open(locations[i], d)
			must(t, err)
			got, corrupt, err := readAll(old)
			must(t, errors.Join(corrupt, err, old.Close()))
			if !reflect.DeepEqual(got, states[i]) {
				t.Errorf("%s has %+v, want %+v", locations[i], got, states[i])
			}
		}
	}
}
