package disk

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
)

func TestCrashRecordSurvivesReopenUnlessCorrupt(t *testing.T) {
	dir := t.TempDir()
	previous := ""
	for _, record := range []string{"call-42-9f3a61c0 2", "", "corrupted below"} {
		j, err := Open(dir, Sync)
		if err != nil {
			t.Fatal(err)
		}
		if got := string(j.CrashRecord()); got != previous {
			t.Errorf("CrashRecord = %q, want %q", got, previous)
		}
		j.SetCrashRecord([]byte(record))
		previous = record
		if err := j.Close(); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(dir, crashName), bytes.Repeat([]byte{1}, crashSize), 0o600); err != nil {
		t.Fatal(err)
	}
	j, err := Open(dir, Sync)
	if err != nil {
		t.Fatal(err)
	}
	defer j.Close()
	if got := j.CrashRecord(); len(got) > 0 {
		t.Errorf("CrashRecord of a corrupt file = %q, want it empty", got)
	}
}
