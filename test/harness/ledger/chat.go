package ledger

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/descriptorpb"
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

// chatProgress is the stream state of a chat call. Both fields count lines.
type chatProgress struct {
	Sent uint64 // the lines that the member has been sent, or that precede its call
	Own  uint64 // the lines up to the member's own latest one
}

// chat appends each received entry, and sends the lines of all members. It receives an entry only
// after it has sent the previous one back, so a client that does not read cannot write either.
func (svc *Service) chat(stream grpc.ServerStream) error {
	ctx := stream.Context()
	saved := new(wrapperspb.BytesValue)
	at := chatProgress{Sent: svc.lineCount(ctx)}
	if understudy.StreamState(ctx, saved) {
		at = decode[chatProgress](saved.Value)
	}
	understudy.Go(ctx, func(ctx context.Context) {
		for understudy.Wait(ctx, 0, func() bool { return svc.lineCount(ctx) > at.Sent }) == nil {
			if stream.SendMsg(wrapperspb.String(svc.line(ctx, at.Sent).String())) != nil {
				return
			}
			at.Sent++
			saved.Value = encode(at)
		}
	})
	for {
		saved.Value = encode(at)
		if at.Sent < at.Own {
			_ = understudy.Wait(ctx, 0, func() bool { return at.Sent >= at.Own }) // RecvMsg returns the error too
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
		at.Own = svc.appendLine(ctx, e, padding)
	}
}

// appendLine appends a chat entry, links it to the previous one, and returns the number of lines.
func (svc *Service) appendLine(ctx context.Context, e Entry, padding string) (count uint64) {
	record := svc.append
	if svc.tables { // a keyed stream cannot make nested calls
		record = svc.write
	}
	l := Line{Position: record(ctx, e, padding), Entry: e}
	count = svc.lineCount(ctx)
	if count > 0 {
		l.After = svc.line(ctx, count-1).Position
	}
	if svc.tables {
		event := &lineEvent{StringValue: encode(l)}
		chatLines.Append(ctx, ledgerKey, event)
		lineNumbers.Put(ctx, understudy.Key(ledgerKey, count), wrapperspb.UInt64(event.GetPositiveIntValue()))
		lineCounts.Put(ctx, ledgerKey, wrapperspb.UInt64(count+1))
	} else {
		svc.update(ctx, func(s *state) { s.Lines = append(s.Lines, l) })
	}
	return count + 1
}

// lineCount returns the number of chat lines. Like line, it runs in a turn and needs no lock.
func (svc *Service) lineCount(ctx context.Context) uint64 {
	if svc.tables {
		count, _ := lineCounts.Get(ctx, ledgerKey)
		return count.GetValue()
	}
	return uint64(len(svc.state.Lines))
}

// line returns the chat line with the index i, which starts at 0.
func (svc *Service) line(ctx context.Context, i uint64) Line {
	if svc.tables {
		number, _ := lineNumbers.Get(ctx, understudy.Key(ledgerKey, i))
		event, _ := chatLines.At(ctx, ledgerKey, number.GetValue()) // no line expires
		return decode[Line](event.GetStringValue())
	}
	return svc.state.Lines[i]
}

// lineEvent avoids generated code: StringValue is an encoded Line.
type lineEvent = descriptorpb.UninterpretedOption

var chatLines = understudy.NewTopic[*lineEvent]("lines", "positive_int_value", math.MaxInt)

// The numbers of a topic jump after a possible loss of writes, so they cannot count the lines.
var (
	lineNumbers = understudy.NewTable[*wrapperspb.UInt64Value]("line-numbers") // by index
	lineCounts  = understudy.NewTable[*wrapperspb.UInt64Value]("line-counts")
)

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
