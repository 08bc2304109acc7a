package chat

import (
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/understudytest"
)

func TestArchiveFitsInOneRow(t *testing.T) {
	t.Parallel()
	ctx := understudytest.Context(t, newest, Archive)
	long := strings.Repeat("😀", 2*maxText)
	for range maxArchived + 1 {
		post(ctx, "lobby", long, long)
	}
	if recent, _ := Archive.Get(ctx, "lobby"); len(recent.Lines) != maxArchived || recent.Lines[0].Number != 2 {
		t.Errorf("retained %d lines, want the last %d", len(recent.Lines), maxArchived)
	}
}
