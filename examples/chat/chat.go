// Package chat shows streams that survive failovers. All guests in a room receive the same lines in
// the same order, even when the primary crashes. cmd/chat runs a replica, and cmd/talk is a client.
package chat

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/replica"
)

const (
	roomKey  = "room" // the metadata entry that holds the key of a Talk or Attach call
	maxLines = 10_000 // that a room keeps
	maxText  = 2000   // characters of a name or text
)

// Lines is the replicated state: the recent lines of each room.
var Lines = understudy.NewTopic[*chatpb.Line]("lines", "number", maxLines)

// MethodOptions declares the streams that every replica runs, and makes the room every call's key.
var MethodOptions = []replica.Option{
	replica.WithOrdered(chatpb.Chat_Talk_FullMethodName, chatpb.Chat_Attach_FullMethodName),
	replica.WithKey(chatpb.Chat_Talk_FullMethodName, roomKey),
	replica.WithKey(chatpb.Chat_Attach_FullMethodName, roomKey),
	replica.WithKey(chatpb.Chat_Listen_FullMethodName, "room"), // a field of the request
}

// Service is the replicated service. Different rooms run in parallel.
type Service struct{ chatpb.UnimplementedChatServer }

// Listen runs only at the primary. After a failover, it continues after the client's last line.
func (Service) Listen(req *chatpb.ListenRequest, stream grpc.ServerStreamingServer[chatpb.Line]) error {
	return Lines.Follow(stream, understudy.Key(req.Room), req.After)
}

// Talk runs on every replica. One that joins the group calls Talk again for each open stream, and
// StreamState then restores me.
func (Service) Talk(stream grpc.ClientStreamingServer[chatpb.TalkRequest, chatpb.Line]) error {
	ctx := stream.Context()
	room := metadata.ValueFromIncomingContext(ctx, roomKey)[0]
	me := new(chatpb.Guest)
	understudy.StreamState(ctx, me)
	for {
		req, err := stream.Recv()
		switch {
		case err != nil && me.Name == "":
			return status.Error(codes.InvalidArgument, "the call has ended before its first message")
		case errors.Is(err, io.EOF):
			return stream.SendAndClose(post(ctx, room, "", me.Name+" left"))
		case err != nil: // the cleanup of a canceled call commits despite the error
			post(ctx, room, "", me.Name+" disconnected")
			return err
		case me.Name == "":
			me.Name = truncate(cmp.Or(req.GetName(), "anonymous"))
			post(ctx, room, "", me.Name+" joined")
		default:
			post(ctx, room, me.Name, req.GetText())
		}
	}
}

// post adds a line to a room. It does not send, so a slow listener cannot block it.
func post(ctx context.Context, room, name, text string) *chatpb.Line {
	line := &chatpb.Line{At: timestamppb.New(understudy.Now(ctx)), Name: name, Text: truncate(text)}
	Lines.Append(ctx, understudy.Key(room), line)
	return line
}

func truncate(s string) string { return fmt.Sprintf("%.*s", maxText, s) }

// Attach keeps the running size and checksum in its stream state, so that a replica can join during
// an upload.
func (Service) Attach(stream grpc.ClientStreamingServer[chatpb.Chunk, chatpb.Attachment]) error {
	ctx := stream.Context()
	got := new(chatpb.Attachment)
	understudy.StreamState(ctx, got)
	for {
		chunk, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			got.Id = understudy.StreamID(ctx)
			return stream.SendAndClose(got)
		}
		if err != nil {
			return err
		}
		got.Size += uint64(len(chunk.GetData()))
		got.Crc32 = crc32.Update(got.Crc32, crc32.IEEETable, chunk.GetData())
	}
}
