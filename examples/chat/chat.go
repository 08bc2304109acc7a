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

// chat is the replicated service. Its state is what was said; and who is there, which each call of
// Talk puts into its Local. It is all that a service's author writes: three handlers, and what
// archive.go has.
type chat struct {
	chatpb.UnimplementedChatServer
	*archive

	guests map[uint64]*chatpb.Guest // by the numbers of their calls
}

func newChat() *chat { return &chat{archive: newArchive(), guests: map[uint64]*chatpb.Guest{}} }

// mostUnheard is how many lines a guest may be behind.
const mostUnheard = 10_000

// Talk sends a guest what is said in its room, as fast as it reads, while listen hears what it
// says. A replica that joins the group calls Talk again, for each guest who is there: then Local
// fills me in, and Talk goes to where it waited.
func (c *chat) Talk(stream grpc.BidiStreamingServer[chatpb.TalkRequest, chatpb.Line]) error {
	ctx, me := stream.Context(), new(chatpb.Guest)
	understudy.StreamState(ctx, me)
	c.guests[understudy.StreamID(ctx)] = me
	defer c.leave(ctx, me)
	understudy.Go(ctx, func(ctx context.Context) { c.listen(ctx, me, stream) })
	for {
		err := understudy.Wait(ctx, func() bool { return len(me.Unheard) > 0 || me.Leaves })
		if err != nil || len(me.Unheard) == 0 {
			return err
		}
		if err := stream.Send(me.Unheard[0]); err != nil {
			return err
		}
		if len(me.Unheard) == mostUnheard {
			return status.Errorf(codes.ResourceExhausted, "%s is %d lines behind", me.Name, mostUnheard)
		}
		me.Unheard = me.Unheard[1:]
	}
}

// listen hears what a guest says, until it says no more.
func (c *chat) listen(
	ctx context.Context, me *chatpb.Guest, stream grpc.BidiStreamingServer[chatpb.TalkRequest, chatpb.Line],
) {
	for {
		said, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			c.say(ctx, me.Room, "", me.Name+" leaves")
			me.Leaves = true
			return
		case err != nil: // Talk is told, too
			return
		case me.Name == "":
			me.Room, me.Name = said.GetRoom(), cmp.Or(said.GetName(), "somebody")
			c.say(ctx, me.Room, "", me.Name+" comes")
		default:
			c.say(ctx, me.Room, me.Name, said.GetText())
		}
	}
}

// say keeps a line, and gives it to all who are in the room. Nothing is sent here: so nobody waits
// for a guest who reads slowly, and the order of the map doesn't matter.
func (c *chat) say(ctx context.Context, room, name, text string) {
	line := &chatpb.Line{At: timestamppb.New(understudy.Now(ctx)), Name: name, Text: text}
	c.add(room, line)
	for _, g := range c.guests {
		if g.Room == room && !g.Leaves && len(g.Unheard) < mostUnheard {
			g.Unheard = append(g.Unheard, line)
		}
	}
}

// leave is the end of a call, whichever it is.
func (c *chat) leave(ctx context.Context, me *chatpb.Guest) {
	delete(c.guests, understudy.StreamID(ctx))
	if me.Name != "" && !me.Leaves {
		c.say(ctx, me.Room, "", me.Name+" is gone")
	}
}

// History only reads, so the primary alone does it, while turns go on. If the primary dies, the
// next one goes on after the last line that the client has.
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

// Attach keeps in its Local what it will reply: so a replica can join in the middle of a file.
func (c *chat) Attach(stream grpc.ClientStreamingServer[chatpb.Piece, chatpb.Attachment]) error {
	ctx, got := stream.Context(), new(chatpb.Attachment)
	understudy.StreamState(ctx, got)
	for {
		piece, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			got.Id = understudy.StreamID(ctx)
			return stream.SendAndClose(got)
		}
		if err != nil {
			return err
		}
		got.Size += uint64(len(piece.GetData()))
		got.Crc32 = crc32.Update(got.Crc32, crc32.IEEETable, piece.GetData())
	}
}
