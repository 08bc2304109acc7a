package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os/signal"
	"syscall"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/examples/internal/demoserver"
)

// inRoom returns a context for Talk and Attach calls in a room.
func inRoom(ctx context.Context, room string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, roomKey, room)
}

// attach uploads a file in chunks.
func attach(ctx context.Context, chat chatpb.ChatClient, file io.Reader) (*chatpb.Attachment, error) {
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

// clientMain runs the client subcommand, which generates the demo's load.
func clientMain(cfg clientConfig, in io.Reader, out, errOut io.Writer) int {
	conn, err := demoserver.Dial(cfg.ProcessConfig, cfg.Group, errOut)
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	defer conn.Close()
	signal.Ignore(syscall.SIGINT) // the parent process handles Ctrl-C
	l := newLoad(chatpb.NewChatClient(conn), cfg.guests)
	if err := l.Serve(context.Background(), in, out, l); err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	return 0
}
