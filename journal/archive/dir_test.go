package archive

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// The contract tests of package s3 also run against a directory.

func TestDirRemovesOnlyAbandonedFiles(t *testing.T) {
	t.Parallel()
	d := dirStore{t.TempDir()}
	var files []string
	for _, age := range []time.Duration{abandonedAge - time.Hour, abandonedAge + time.Hour} {
		f, err := d.createTemp()
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(f.Close(), os.Chtimes(f.Name(), time.Time{}, time.Now().Add(-age))); err != nil {
			t.Fatal(err)
		}
		files = append(files, f.Name())
	}

	if err := d.Put(t.Context(), "a", strings.NewReader("a"), 1); err != nil {
		t.Fatal(err)
	}
	left, err := filepath.Glob(d.file(incompleteDir + "/*"))
	if len(left) != 1 || left[0] != files[0] {
		t.Errorf("incomplete files = %q, %v; want only %s", left, err, files[0])
	}
}

func TestDirWritesOnlyBelowAnExistingRoot(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	for location, name := range map[string]string{"file://" + root: "../a", root + "/unmounted": "a"} {
		s, err := OpenDir(location)
		if err != nil {
			t.Fatal(err)
		}
		if err := s.Put(t.Context(), name, strings.NewReader("a"), 1); err == nil || errors.Is(err, fs.ErrNotExist) {
			t.Errorf("Put(%q) in %s = %v, want a refusal", name, location, err)
		}
	}
}
