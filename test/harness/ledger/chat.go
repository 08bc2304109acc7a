package ledger

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
)

// A Line is what every member of the chat hears of an entry that was said there. Lines follow each
// other by their places.
type Line struct {
	Position uint64 `json:"p"` // in the journal, from 1
	After    uint64 `json:"a"` // the place of the line before it; 0: it is the first
	Entry    Entry  `json:"e"`
}

func (l Line) String() string { return fmt.Sprint(l.Position, " ", l.After, " ", l.Entry) }

const chatMethod = "/understudy.e2e.Journal/Chat"

var chatDesc = grpc.StreamDesc{StreamName: "Chat", ClientStreams: true, ServerStreams: true,
	Handler: func(srv any, stream grpc.ServerStream) error { return srv.(*Service).chat(stream) }}

// chat writes down what its caller says, and tells all members: the others first, and then the
// caller, for whom the handler may wait. What it waits with is in Local.
func (svc *Service) chat(stream grpc.ServerStream) error {
	ctx, pending := stream.Context(), new(wrapperspb.StringValue)
	id := understudy.StreamID(ctx)
	understudy.StreamState(ctx, pending)
	if svc.members == nil {
		svc.members = map[uint64]grpc.ServerStream{}
	}
	svc.members[id] = stream
	defer delete(svc.members, id)
	for {
		if pending.Value != "" {
			if err := stream.SendMsg(wrapperspb.String(pending.Value)); err != nil {
				return err
			}
			pending.Value = ""
		}
		in := new(wrapperspb.StringValue)
		err := stream.RecvMsg(in)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		text, padding, _ := strings.Cut(in.GetValue(), " ")
		e, err := parseEntry(text)
		if err != nil {
			return err
		}
		pending.Value = svc.appendLine(ctx, e, padding).String()
		for _, other := range slices.Sorted(maps.Keys(svc.members)) {
			if other != id {
				_ = svc.members[other].SendMsg(wrapperspb.String(pending.Value)) // who can't hear is told itself
			}
		}
	}
}

// say writes down an entry that is said in the chat.
func (svc *Service) appendLine(ctx context.Context, e Entry, padding string) Line {
	l := Line{Position: svc.append(ctx, e, padding), Entry: e}
	svc.mu.Lock()
	defer svc.mu.Unlock()
	l.After, svc.state.LastLine = svc.state.LastLine, l.Position
	return l
}

// Chat is a member's end of the chat.
type Chat struct{ stream grpc.ClientStream }

// Chat joins the chat.
func (c Client) Chat(ctx context.Context) (Chat, error) {
	stream, err := c.conn.NewStream(ctx, &chatDesc, chatMethod)
	return Chat{stream}, err
}

// Say writes down an entry, which all members hear.
func (c Chat) Send(e Entry, padding string) error {
	return c.stream.SendMsg(wrapperspb.String(e.String() + " " + padding))
}

// Leave says that nothing more will be said. What was said before is heard until io.EOF.
func (c Chat) CloseSend() error { return c.stream.CloseSend() }

// Hear waits for the next line.
func (c Chat) Recv() (l Line, err error) {
	var m wrapperspb.StringValue
	if err := c.stream.RecvMsg(&m); err != nil {
		return l, err
	}
	var entry string
	if _, err := fmt.Sscan(m.GetValue(), &l.Position, &l.After, &entry); err != nil {
		return l, fmt.Errorf("journal: %.50q is no line: %w", m.GetValue(), err)
	}
	l.Entry, err = parseEntry(entry)
	return l, err
}
