//go:build unix

package main

import (
	"bytes"
	"io"
	"os"
	"testing"
)

// A killed command cleans nothing up, so its copy of the data must have no name while it runs.
func TestSnapshotOnAStandardStreamLeavesNoTemporaryFile(t *testing.T) {
	e := newArchiveEnv(t)
	e.start()
	e.await(restorable, "snapshot status ARCHIVE")

	temporary := t.TempDir()
	t.Setenv("TMPDIR", temporary)
	wantNoFiles := func() {
		if names := listFiles(t, temporary); len(names) > 0 {
			t.Errorf("the temporary directory has %q", names)
		}
	}

	for _, line := range []string{"snapshot save depot -", "snapshot save depot - --from ARCHIVE"} {
		var saved, errOut bytes.Buffer
		out := io.MultiWriter(onWrite(wantNoFiles), &saved)
		if code := run(t.Context(), e.args(line), out, &errOut); code != exitOK {
			t.Fatalf("%s: exit code %d: %s", line, code, &errOut)
		}

		want := bytes.Clone(saved.Bytes())
		must(t, withSnapshotFile(stdio, &saved, func(f *os.File, _ *snapshotInfo) error {
			wantNoFiles()
			got, err := io.ReadAll(f)
			if !bytes.Equal(got, want) {
				t.Errorf("%s: the buffer has %d bytes, want the %d of the input", line, len(got), len(want))
			}
			return err
		}))
	}
}
