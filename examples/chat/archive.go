package chat

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
)

// Both tables have a row per room. Guests poll the newest line, so it has a small row of its own.
var (
	newest  = understudy.NewTable[*chatpb.Line]("newest")
	Archive = understudy.NewTable[*chatpb.Lines]("archive")
)

// Tables lists the replicated state.
var Tables = []understudy.Declaration{newest, Archive}

// These limits keep a room's archive within the maximum size of a row.
const (
	maxArchived = 50   // lines
	maxText     = 2000 // characters of a name or text
)

// post adds a line to a room. It does not send, so a slow guest cannot block it.
func post(ctx context.Context, room, name, text string) {
	previous, _ := newest.Get(ctx, understudy.Key(room))
	line := &chatpb.Line{Number: previous.Number + 1, At: timestamppb.New(understudy.Now(ctx)),
		Name: truncate(name), Text: truncate(text)}
	newest.Put(ctx, understudy.Key(room), line)
	recent, _ := Archive.Get(ctx, understudy.Key(room))
	recent.Lines = append(recent.Lines, line)
	if len(recent.Lines) > maxArchived {
		recent.Lines = recent.Lines[1:]
	}
	Archive.Put(ctx, understudy.Key(room), recent)
}

func truncate(s string) string { return fmt.Sprintf("%.*s", maxText, s) }

// FormatLine formats a line for display.
func FormatLine(line *chatpb.Line) string {
	text := fmt.Sprintf("%d %s ", line.Number, line.At.AsTime().Format(time.TimeOnly))
	if line.Name != "" {
		text += line.Name + ": "
	}
	return text + line.Text
}
