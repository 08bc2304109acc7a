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
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
)

// A Line is a chat message as delivered to every member. Lines are ordered by Position.
type Line struct {
	Position uint64 `json:"p"` // 1-based position in the ledger
	After    uint64 `json:"a"` // position of the previous line; 0 for the first
	Entry    Entry  `json:"e"`
}

func (l Line) String() string { return fmt.Sprint(l.Position, " ", l.After, " ", l.Entry) }

const chatMethod = "/understudy.e2e.Journal/Chat"

var chatDesc = desc.Streams[0]

// chat appends each received entry and broadcasts it. It sends to the caller last, because that
// send may block. The pending line is stream state, so that a resumed handler still sends it.
func (svc *Service) chat(stream grpc.ServerStream) error {
	ctx := stream.Context()
	pending := new(wrapperspb.StringValue)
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
				_ = svc.members[other].SendMsg(wrapperspb.String(pending.Value)) // its own handler sees a failure
			}
		}
	}
}

// appendLine appends a chat entry and links it to the previous one.
func (svc *Service) appendLine(ctx context.Context, e Entry, padding string) Line {
	record := svc.append
	if svc.tables { // a keyed stream cannot make nested calls
		record = svc.write
	}
	l := Line{Position: record(ctx, e, padding), Entry: e}
	svc.update(ctx, func(s *state) {
		l.After = s.LastLine
		s.LastLine = l.Position
	})
	return l
}

// Chat is the client side of a chat stream.
type Chat struct{ stream grpc.ClientStream }

// Chat joins the chat.
func (c Client) Chat(ctx context.Context) (Chat, error) {
	stream, err := c.conn.NewStream(metadata.AppendToOutgoingContext(ctx, keyHeader, ledgerKey), &chatDesc, chatMethod)
	return Chat{stream}, err
}

// Send appends an entry, which is broadcast to all members.
func (c Chat) Send(e Entry, padding string) error {
	return c.stream.SendMsg(wrapperspb.String(e.String() + " " + padding))
}

// CloseSend leaves the chat. Recv returns the remaining lines and then io.EOF.
func (c Chat) CloseSend() error { return c.stream.CloseSend() }

// Recv waits for the next line.
func (c Chat) Recv() (l Line, err error) {
	var m wrapperspb.StringValue
	if err := c.stream.RecvMsg(&m); err != nil {
		return l, err
	}
	var entry string
	if _, err := fmt.Sscan(m.GetValue(), &l.Position, &l.After, &entry); err != nil {
		return l, fmt.Errorf("ledger: malformed line %.50q: %w", m.GetValue(), err)
	}
	l.Entry, err = parseEntry(entry)
	return l, err
}
