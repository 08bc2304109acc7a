// Command talk is an interactive client of the chat. With understudyctl dev, set
// UNDERSTUDY_DEV=true.
//
//	talk NAME ROOM
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"strings"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/chat"
	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/server/client"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: talk NAME ROOM")
	}
	if err := talk(os.Args[1], os.Args[2], os.Stdin, os.Stdout); err != nil {
		log.Fatal(err)
	}
}

// talk chats until in reaches EOF. It is ordinary gRPC streaming code, with no failover handling.
func talk(name, room string, in io.Reader, out io.Writer) error {
	conn, err := client.Dial("chat")
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, restore := signal.NotifyContext(context.Background(), os.Interrupt)
	defer restore()
	t := talker{service: chatpb.NewChatClient(conn), room: room}
	stream, err := t.service.Talk(chat.InRoom(ctx, room))
	if err != nil {
		return err
	}
	_ = stream.Send(&chatpb.TalkRequest{Name: name}) // printLines returns any error
	fmt.Fprintln(out, "Type a message, /history or /attach FILE. Press Ctrl-D to leave.")
	go t.sendInput(ctx, stream, in, out)
	return printLines(stream, out)
}

// talker is a guest in one room.
type talker struct {
	service chatpb.ChatClient
	room    string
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
		fmt.Fprintln(out, chat.FormatLine(line))
	}
}

// sendInput sends each line of in to the room and handles the /history and /attach commands.
func (t talker) sendInput(
	ctx context.Context, stream grpc.BidiStreamingClient[chatpb.TalkRequest, chatpb.Line],
	in io.Reader, out io.Writer,
) {
	for typed := bufio.NewScanner(in); typed.Scan(); {
		text := typed.Text()
		file, isAttach := strings.CutPrefix(text, "/attach ")
		switch {
		case text == "":
			continue
		case text == "/history":
			history, err := t.service.History(ctx, &chatpb.HistoryRequest{Room: t.room})
			if err == nil {
				err = printLines(history, out)
			}
			if err != nil {
				fmt.Fprintln(out, err)
			}
			continue
		case isAttach:
			got, err := t.attachFile(ctx, file)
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

func (t talker) attachFile(ctx context.Context, path string) (*chatpb.Attachment, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return chat.Attach(chat.InRoom(ctx, t.room), t.service, file)
}
