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
)

// talker is a person at a terminal.
type talker struct{ name, room string }

// talk is an ordinary client of a bidirectional stream: it knows nothing of replicas, and of their
// death. Ctrl-D leaves.
func (t talker) talk(to demo.Part, in io.Reader, out, errOut io.Writer) int {
	conn, err := dial(to, errOut)
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	defer conn.Close()
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt)
	defer restore()
	chat := chatpb.NewChatClient(conn)
	stream, err := chat.Talk(ctx)
	if err == nil {
		err = stream.Send(&chatpb.TalkRequest{Room: t.room, Name: t.name})
	}
	if err == nil {
		fmt.Fprintln(out, "say something; or /history, or /attach FILE; Ctrl-D leaves")
		go t.says(ctx, chat, stream, in, out)
		err = hear(stream, out)
	}
	if err != nil {
		fmt.Fprintln(errOut, err)
		return 1
	}
	return 0
}

// hear writes down what comes, until all has.
func hear(stream interface{ Recv() (*chatpb.Line, error) }, out io.Writer) error {
	for {
		line, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		fmt.Fprintln(out, transcribe(line))
	}
}

// says says what is typed.
func (t talker) says(
	ctx context.Context, chat chatpb.ChatClient, stream grpc.BidiStreamingClient[chatpb.TalkRequest, chatpb.Line],
	in io.Reader, out io.Writer,
) {
	for typed := bufio.NewScanner(in); typed.Scan(); {
		text := typed.Text()
		file, attaches := strings.CutPrefix(text, "/attach ")
		switch {
		case text == "":
			continue
		case text == "/history":
			history, err := chat.History(ctx, &chatpb.HistoryRequest{Room: t.room})
			if err == nil {
				err = hear(history, out)
			}
			if err != nil {
				fmt.Fprintln(out, err)
			}
			continue
		case attaches:
			got, err := attachFile(ctx, chat, file)
			if err != nil {
				fmt.Fprintln(out, err)
				continue
			}
			text = fmt.Sprintf("here is %s: attachment %d, %d bytes, crc32 %08x", file, got.GetId(), got.GetSize(),
				got.GetCrc32())
		}
		_ = stream.Send(&chatpb.TalkRequest{Text: text}) // if it fails, hear says why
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
