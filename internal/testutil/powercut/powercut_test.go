package powercut

import (
	"os"
	"path/filepath"
	"testing"
)

func TestRebuildKeepsOnlySyncedData(t *testing.T) {
	t.Parallel()
	root := filepath.Join(t.TempDir(), "root")
	path := func(name string) string { return filepath.Join(root, name) }
	must := func(errs ...error) {
		t.Helper()
		for _, err := range errs {
			if err != nil {
				t.Fatal(err)
			}
		}
	}
	write := func(name, content string) { t.Helper(); must(os.WriteFile(path(name), []byte(content), 0o600)) }
	must(os.MkdirAll(path("old"), 0o700))
	write("old/there", "before")
	r, err := NewRecorder(root)
	must(err)

	write("synced", "whole")
	must(r.Created(path("synced")), r.Synced(path("synced"), 5))
	write("short", "12345")
	must(r.Created(path("short")), r.Synced(path("short"), 3))
	write("removed", "r")
	must(r.Created(path("removed")), r.Synced(path("removed"), 1))
	must(os.Mkdir(path("new"), 0o700), r.CreatedDir(path("new")), r.SyncedDir(root))

	// None of this is synced.
	must(os.Remove(path("removed")))
	r.Removed(path("removed"))
	must(os.Rename(path("synced"), path("renamed")))
	r.Renamed(path("synced"), path("renamed"), false)
	write("new/file", "n")
	must(r.Created(path("new/file")), r.Synced(path("new/file"), 1))

	must(Rebuild(root))
	for name, want := range map[string]string{
		"old/there": "before", "synced": "whole", "short": "123", "removed": "r", "renamed": "", "new/file": "",
	} {
		got, err := os.ReadFile(path(name))
		if string(got) != want || os.IsNotExist(err) != (want == "") {
			t.Errorf("%s has %q, %v, want %q", name, got, err, want)
		}
	}
	if _, err := os.Stat(path("new")); err != nil {
		t.Error(err)
	}
}
