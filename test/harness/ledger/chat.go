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
	Place uint64 `json:"p"` // in the journal, from 1
	After uint64 `json:"a"` // the place of the line before it; 0: it is the first
	Entry Entry  `json:"e"`
}

func (l Line) String() string { return fmt.Sprint(l.Place, " ", l.After, " ", l.Entry) }

const chatMethod = "/understudy.e2e.Journal/Chat"

var chatDesc = grpc.StreamDesc{StreamName: "Chat", ClientStreams: true, ServerStreams: true,
	Handler: func(srv any, stream grpc.ServerStream) error { return srv.(*Journal).chat(stream) }}

// chat writes down what its caller says, and tells all members: the others first, and then the
// caller, for whom the handler may wait. What it waits with is in Local.
func (j *Journal) chat(stream grpc.ServerStream) error {
	ctx, owed := stream.Context(), new(wrapperspb.StringValue)
	id := understudy.StreamID(ctx)
	understudy.Local(ctx, owed)
	if j.members == nil {
		j.members = map[uint64]grpc.ServerStream{}
	}
	j.members[id] = stream
	defer delete(j.members, id)
	for {
		if owed.Value != "" {
			if err := stream.SendMsg(wrapperspb.String(owed.Value)); err != nil {
				return err
			}
			owed.Value = ""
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
		owed.Value = j.say(ctx, e, padding).String()
		for _, other := range slices.Sorted(maps.Keys(j.members)) {
			if other != id {
				_ = j.members[other].SendMsg(wrapperspb.String(owed.Value)) // who can't hear is told itself
			}
		}
	}
}

// say writes down an entry that is said in the chat.
func (j *Journal) say(ctx context.Context, e Entry, padding string) Line {
	l := Line{Place: j.append(ctx, e, padding), Entry: e}
	j.mu.Lock()
	defer j.mu.Unlock()
	l.After, j.state.Said = j.state.Said, l.Place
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
func (c Chat) Say(e Entry, padding string) error {
	return c.stream.SendMsg(wrapperspb.String(e.String() + " " + padding))
}

// Leave says that nothing more will be said. What was said before is heard until io.EOF.
func (c Chat) Leave() error { return c.stream.CloseSend() }

// Hear waits for the next line.
func (c Chat) Hear() (l Line, err error) {
	var m wrapperspb.StringValue
	if err := c.stream.RecvMsg(&m); err != nil {
		return l, err
	}
	var entry string
	if _, err := fmt.Sscan(m.GetValue(), &l.Place, &l.After, &entry); err != nil {
		return l, fmt.Errorf("journal: %.50q is no line: %w", m.GetValue(), err)
	}
	l.Entry, err = parseEntry(entry)
	return l, err
}
