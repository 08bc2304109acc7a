package chat

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
)

// InRoom returns a context for Talk and Attach calls in a room.
func InRoom(ctx context.Context, room string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, roomKey, room)
}

// Attach uploads a file in chunks.
func Attach(ctx context.Context, chat chatpb.ChatClient, file io.Reader) (*chatpb.Attachment, error) {
	stream, err := chat.Attach(ctx)
	if err != nil {
		return nil, err
	}
	for data := make([]byte, 16<<10); ; {
		n, err := io.ReadFull(file, data)
		if n > 0 && stream.Send(&chatpb.Chunk{Data: data[:n]}) != nil {
			return stream.CloseAndRecv() // returns the stream's error
		}
		switch {
		case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
			return stream.CloseAndRecv()
		case err != nil:
			return nil, err
		}
	}
}

// FormatLine formats a line for display.
func FormatLine(line *chatpb.Line) string {
	text := fmt.Sprintf("%d %s ", line.Number, line.At.AsTime().Format(time.TimeOnly))
	if line.Name != "" {
		text += line.Name + ": "
	}
	return text + line.Text
}
