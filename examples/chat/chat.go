// Package chat shows streams that survive failovers. All guests in a room receive the same lines in
// the same order, even when the primary crashes. cmd/chat runs a replica, and cmd/talk is a client.
package chat

import (
	"cmp"
	"context"
	"errors"
	"hash/crc32"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/replica"
)

// roomKey names the metadata entry that holds the key of a Talk or Attach call.
const roomKey = "room"

// MethodOptions declares the streams that change the state, and makes the room every call's key.
var MethodOptions = []replica.Option{
	replica.WithOrdered(chatpb.Chat_Talk_FullMethodName, chatpb.Chat_Attach_FullMethodName),
	replica.WithKey(chatpb.Chat_Talk_FullMethodName, roomKey),
	replica.WithKey(chatpb.Chat_Attach_FullMethodName, roomKey),
	replica.WithKey(chatpb.Chat_History_FullMethodName, "room"), // a field of the request
}

// Service is the replicated service. Rooms are rows of its tables, and run in parallel. Each guest
// is the stream state of its Talk call.
type Service struct {
	chatpb.UnimplementedChatServer

	MaxPending int // the number of unsent lines at which a slow guest is disconnected
}

// Talk sends the room's lines to a guest, while receive handles the guest's messages. A replica
// that joins the group calls Talk again for each open stream. StreamState then restores me, so the
// handler reaches the same blocking call as on the other replicas.
func (c *Service) Talk(stream grpc.BidiStreamingServer[chatpb.TalkRequest, chatpb.Line]) error {
	ctx := stream.Context()
	me := new(chatpb.Guest)
	understudy.StreamState(ctx, me)
	me.Room = metadata.ValueFromIncomingContext(ctx, roomKey)[0]
	defer leave(ctx, me)
	understudy.Go(ctx, func(ctx context.Context) { c.receive(ctx, me, stream) })
	understudy.Go(ctx, func(ctx context.Context) { c.follow(ctx, me) })
	for {
		err := understudy.Wait(ctx, 0, func() bool { return len(me.Pending) > 0 || me.Leaving })
		if err != nil || len(me.Pending) == 0 {
			return err
		}
		if err := stream.Send(me.Pending[0]); err != nil {
			return err
		}
		if len(me.Pending) == c.MaxPending {
			return status.Errorf(codes.ResourceExhausted, "%s is %d lines behind", me.Name, c.MaxPending)
		}
		me.Pending = me.Pending[1:]
	}
}

// receive handles a guest's messages until the guest closes its side of the stream.
func (c *Service) receive(
	ctx context.Context, me *chatpb.Guest, stream grpc.BidiStreamingServer[chatpb.TalkRequest, chatpb.Line],
) {
	for !me.Leaving {
		req, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			post(ctx, me.Room, "", me.Name+" left")
			me.Leaving = true
		case err != nil: // Talk gets an error too
			return
		case me.Name == "":
			me.Name = cmp.Or(req.GetName(), "anonymous")
			post(ctx, me.Room, "", me.Name+" joined")
		default:
			post(ctx, me.Room, me.Name, req.GetText())
		}
		c.enqueueNewest(ctx, me)
	}
}

// follow queues the lines of other guests, even while Talk is blocked in Send. It misses none,
// because a turn posts at most one line, and Wait returns in that same turn.
func (c *Service) follow(ctx context.Context, me *chatpb.Guest) {
	hasNewLine := func() bool {
		line, _ := newest.Get(ctx, understudy.Key(me.Room))
		return me.Name != "" && !me.Leaving && line.Number > me.Seen
	}
	for understudy.Wait(ctx, 0, hasNewLine) == nil {
		c.enqueueNewest(ctx, me)
	}
}

func (c *Service) enqueueNewest(ctx context.Context, me *chatpb.Guest) {
	line, _ := newest.Get(ctx, understudy.Key(me.Room))
	me.Seen = line.Number
	if len(me.Pending) < c.MaxPending {
		me.Pending = append(me.Pending, line)
	}
}

// leave announces a guest whose Talk call has failed.
func leave(ctx context.Context, me *chatpb.Guest) {
	if me.Name != "" && !me.Leaving {
		post(ctx, me.Room, "", me.Name+" disconnected")
		_ = understudy.Wait(ctx, 0, func() bool { return true }) // commit the line, or Talk's error would undo it
	}
}

// History is read-only, so it runs only on the primary, concurrently with other handlers. After a
// failover, the new primary resumes after the last line that the client received.
func (c *Service) History(req *chatpb.HistoryRequest, stream grpc.ServerStreamingServer[chatpb.Line]) error {
	last := new(chatpb.Line)
	understudy.LastDelivered(stream.Context(), last)
	recent, _ := Archive.Get(stream.Context(), understudy.Key(req.GetRoom()))
	for _, line := range recent.Lines {
		if line.Number <= last.Number {
			continue
		}
		if err := stream.Send(line); err != nil {
			return err
		}
	}
	return nil
}

// Attach keeps the running size and checksum in its stream state, so that a replica can join during
// an upload.
func (c *Service) Attach(stream grpc.ClientStreamingServer[chatpb.Chunk, chatpb.Attachment]) error {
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
