package main

import (
	"cmp"
	"context"
	"errors"
	"hash/crc32"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
)

// chat is the replicated service. Its snapshot contains only the archive. Each guest is saved
// separately, as the stream state of its Talk call.
type chat struct {
	chatpb.UnimplementedChatServer
	*archive

	guests map[uint64]*chatpb.Guest // by stream ID
}

func newChat() *chat { return &chat{archive: newArchive(), guests: map[uint64]*chatpb.Guest{}} }

// maxPending is the number of unsent lines at which a slow guest is disconnected.
const maxPending = 10_000

// Talk sends the room's lines to a guest, while receive handles the guest's messages. A replica
// that joins the group calls Talk again for each open stream. StreamState then restores me, so the
// handler reaches the same blocking call as on the other replicas.
func (c *chat) Talk(stream grpc.BidiStreamingServer[chatpb.TalkRequest, chatpb.Line]) error {
	ctx, me := stream.Context(), new(chatpb.Guest)
	understudy.StreamState(ctx, me)
	c.guests[understudy.StreamID(ctx)] = me
	defer c.leave(ctx, me)
	understudy.Go(ctx, func(ctx context.Context) { c.receive(ctx, me, stream) })
	for {
		err := understudy.Wait(ctx, func() bool { return len(me.Pending) > 0 || me.Leaving })
		if err != nil || len(me.Pending) == 0 {
			return err
		}
		if err := stream.Send(me.Pending[0]); err != nil {
			return err
		}
		if len(me.Pending) == maxPending {
			return status.Errorf(codes.ResourceExhausted, "%s is %d lines behind", me.Name, maxPending)
		}
		me.Pending = me.Pending[1:]
	}
}

// receive handles a guest's messages until the guest closes its side of the stream.
func (c *chat) receive(
	ctx context.Context, me *chatpb.Guest, stream grpc.BidiStreamingServer[chatpb.TalkRequest, chatpb.Line],
) {
	for {
		req, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			c.broadcast(ctx, me.Room, "", me.Name+" left")
			me.Leaving = true
			return
		case err != nil: // Talk gets an error too
			return
		case me.Name == "":
			me.Room, me.Name = req.GetRoom(), cmp.Or(req.GetName(), "anonymous")
			c.broadcast(ctx, me.Room, "", me.Name+" joined")
		default:
			c.broadcast(ctx, me.Room, me.Name, req.GetText())
		}
	}
}

// broadcast archives a line and queues it for every guest in the room. It does not send, so a slow
// guest cannot block it and the map's iteration order does not affect the result.
func (c *chat) broadcast(ctx context.Context, room, name, text string) {
	line := &chatpb.Line{At: timestamppb.New(understudy.Now(ctx)), Name: name, Text: text}
	c.add(room, line)
	for _, g := range c.guests {
		if g.Room == room && !g.Leaving && len(g.Pending) < maxPending {
			g.Pending = append(g.Pending, line)
		}
	}
}

// leave removes a guest when its Talk call returns.
func (c *chat) leave(ctx context.Context, me *chatpb.Guest) {
	delete(c.guests, understudy.StreamID(ctx))
	if me.Name != "" && !me.Leaving {
		c.broadcast(ctx, me.Room, "", me.Name+" disconnected")
	}
}

// History is read-only, so it runs only on the primary, concurrently with other handlers. After a
// failover, the new primary resumes after the last line that the client received.
func (c *chat) History(req *chatpb.HistoryRequest, stream grpc.ServerStreamingServer[chatpb.Line]) error {
	last := new(chatpb.Line)
	understudy.LastDelivered(stream.Context(), last)
	for _, line := range c.after(req.GetRoom(), last.Number) {
		if err := stream.Send(line); err != nil {
			return err
		}
	}
	return nil
}

// Attach keeps the running size and checksum in its stream state, so that a replica can join during
// an upload.
func (c *chat) Attach(stream grpc.ClientStreamingServer[chatpb.Chunk, chatpb.Attachment]) error {
	ctx, got := stream.Context(), new(chatpb.Attachment)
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
