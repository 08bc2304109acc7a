package durable

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
)

func TestWriteFileReplacesAFileOnlyOnSuccess(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "file")

	for _, step := range []struct {
		content string
		err     error
		want    string
	}{{"first", nil, "first"}, {"partial", io.ErrUnexpectedEOF, "first"}, {"second", nil, "second"}} {
		err := WriteFile(path, func(f *os.File) error {
			_, err := f.WriteString(step.content)
			return errors.Join(err, step.err)
		})
		if !errors.Is(err, step.err) {
			t.Errorf("writing %q has returned %v, want %v", step.content, err, step.err)
		}

		if got, err := os.ReadFile(path); string(got) != step.want {
			t.Errorf("after writing %q, the file has %q (%v), want %q", step.content, got, err, step.want)
		}
		if files, err := os.ReadDir(dir); len(files) != 1 {
			t.Errorf("after writing %q, the directory has %v (%v), want one file", step.content, files, err)
		}
	}
}

func TestWriteFileKeepsALink(t *testing.T) {
	link := filepath.Join(t.TempDir(), "link")
	if err := os.Symlink("target", link); err != nil {
		t.Fatal(err)
	}
	if err := WriteFile(link, func(*os.File) error { return nil }); err == nil {
		t.Error("WriteFile has replaced a link")
	}
}

// A sync leaves no trace, so the test makes it fail.
func TestRenameSyncsTheDirectory(t *testing.T) {
	old := filepath.Join(t.TempDir(), "old")
	if err := os.Mkdir(old, 0o700); err != nil {
		t.Fatal(err)
	}

	// The link is another name of the parent directory, until the rename breaks it.
	link := filepath.Join(filepath.Dir(old), "link")
	if err := os.Symlink("old/..", link); err != nil {
		t.Fatal(err)
	}
	if err := Rename(old, filepath.Join(link, "new")); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Rename has returned %v, want the error of the sync", err)
	}
	if _, err := os.Stat(filepath.Join(filepath.Dir(old), "new")); err != nil {
		t.Errorf("the rename itself has failed: %v", err)
	}
}
