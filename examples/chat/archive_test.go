package main

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/understudytest"
)

func line(name, text string) *chatpb.Line {
	return &chatpb.Line{At: &timestamppb.Timestamp{Seconds: 3600}, Name: name, Text: text}
}

func TestArchiveFitsInOneRow(t *testing.T) {
	t.Parallel()
	ctx := understudytest.Context(t, newest, archive)
	long := strings.Repeat("😀", 2*maxText)
	for range maxArchived + 1 {
		post(ctx, "lobby", long, long)
	}
	if recent, _ := archive.Get(ctx, "lobby"); len(recent.Lines) != maxArchived || recent.Lines[0].Number != 2 {
		t.Errorf("retained %d lines, want the last %d", len(recent.Lines), maxArchived)
	}
}
