package main

import (
	"bytes"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
)

func line(name, text string) *chatpb.Line {
	return &chatpb.Line{At: &timestamppb.Timestamp{Seconds: 3600}, Name: name, Text: text}
}

func TestRestoreReplacesTheState(t *testing.T) {
	t.Parallel()
	from, to := newArchive(), newArchive()
	from.add("lobby", line("", "ada joined"))
	from.add("lobby", line("ada", "hello"))
	from.add("garden", line("ben", "good morning"))
	to.add("kitchen", line("ben", "hello"))
	write, err := from.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	from.add("lobby", line("ada", "added after the snapshot"))
	var b bytes.Buffer
	if err := write(&b); err != nil {
		t.Fatal(err)
	}
	if err := to.Restore(&b); err != nil {
		t.Fatal(err)
	}
	want := map[string][]string{"lobby": {"1 01:00:00 ada joined", "2 01:00:00 ada: hello"},
		"garden": {"1 01:00:00 ben: good morning"}}
	if diff := cmp.Diff(want, to.transcripts()); diff != "" {
		t.Error(diff)
	}
	if to.Restore(strings.NewReader("\xff")) == nil {
		t.Error("Restore accepted an invalid snapshot")
	}
	if diff := cmp.Diff(want, to.transcripts()); diff != "" {
		t.Error(diff)
	}
}

func TestArchiveTrimsOldLines(t *testing.T) {
	t.Parallel()
	a := newArchive()
	for range 10*minRetained + 1 {
		a.add("lobby", line("ada", "hello"))
		if lines := a.after("lobby", 0); len(lines) > 2*minRetained ||
			len(lines) < minRetained && lines[0].Number != 1 {
			t.Fatalf("retained %d lines starting at %d, want minRetained to 2*minRetained", len(lines), lines[0].Number)
		}
	}
	if lines := a.after("lobby", 10*minRetained-1); len(lines) != 2 || lines[0].Number != 10*minRetained {
		t.Errorf("got %v, want the last two lines", lines)
	}
	if lines := a.after("lobby", 10*minRetained+1); len(lines) != 0 {
		t.Errorf("got %v after the last line, want nothing", lines)
	}
}
