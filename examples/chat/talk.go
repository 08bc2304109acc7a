package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/examples/internal/demoserver"
)

// talker is the interactive chat client.
type talker struct{ name, room string }

// talk chats until in reaches EOF. It is ordinary gRPC streaming code, with no failover handling.
func (t talker) talk(to demo.ProcessConfig, in io.Reader, out, errOut io.Writer) int {
	conn, err := demoserver.Dial(to, to.Group, errOut)
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	defer conn.Close()
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt)
	defer restore()
	chat := chatpb.NewChatClient(conn)
	stream, err := chat.Talk(inRoom(ctx, t.room))
	if err == nil {
		err = stream.Send(&chatpb.TalkRequest{Name: t.name})
	}
	if err == nil {
		fmt.Fprintln(out, "Type a message, /history or /attach FILE. Press Ctrl-D to leave.")
		go t.sendInput(ctx, chat, stream, in, out)
		err = printLines(stream, out)
	}
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	return 0
}

// printLines prints received lines until the stream ends.
func printLines(stream interface{ Recv() (*chatpb.Line, error) }, out io.Writer) error {
	for {
		line, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		fmt.Fprintln(out, formatLine(line))
	}
}

// sendInput sends each line of in to the room and handles the /history and /attach commands.
func (t talker) sendInput(
	ctx context.Context, chat chatpb.ChatClient, stream grpc.BidiStreamingClient[chatpb.TalkRequest, chatpb.Line],
	in io.Reader, out io.Writer,
) {
	for typed := bufio.NewScanner(in); typed.Scan(); {
		text := typed.Text()
		file, isAttach := strings.CutPrefix(text, "/attach ")
		switch {
		case text == "":
			continue
		case text == "/history":
			history, err := chat.History(ctx, &chatpb.HistoryRequest{Room: t.room})
			if err == nil {
				err = printLines(history, out)
			}
			if err != nil {
				fmt.Fprintln(out, err)
			}
			continue
		case isAttach:
			got, err := attachFile(inRoom(ctx, t.room), chat, file)
			if err != nil {
				fmt.Fprintln(out, err)
				continue
			}
			text = fmt.Sprintf("uploaded %s: attachment %d, %d bytes, crc32 %08x", file, got.GetId(), got.GetSize(),
				got.GetCrc32())
		}
		_ = stream.Send(&chatpb.TalkRequest{Text: text}) // printLines returns any error
	}
	_ = stream.CloseSend()
}

func attachFile(ctx context.Context, chat chatpb.ChatClient, path string) (*chatpb.Attachment, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return attach(ctx, chat, file)
}
