package testservice

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
)

// Room is a chat service with one method of each streaming kind. Its state is the chat history.
//
//	Talk       bidirectional: the first message is a name; sends the history, then every new line
//	Upload     client streaming: returns the number and total length of the messages
//	Statement  server streaming: echoes the request once per byte of its length
//	Watch      server streaming, read-only: sends all past and future lines, numbered
//
// Only Talk's handler can be resumed on a joining replica.
type Room struct {
	mu    sync.Mutex // needed because tests read lines concurrently
	lines []string
	more  chan struct{} // closed and replaced when a line is added
}

// NewRoom returns an empty Room.
func NewRoom() *Room {
	return &Room{more: make(chan struct{})}
}

// RoomDesc is the service descriptor for Room.
var RoomDesc = Describe("test.Room",
	textStream("Talk", true, true, (*Room).talk),
	textStream("Upload", true, false, (*Room).upload),
	textStream("Statement", false, true, (*Room).statement),
	textStream("Watch", false, true, (*Room).watch).ReadOnly())

func textStream(name string, client, server bool, do func(*Room, grpc.ServerStream) error) Method {
	return Streaming[*Room, *wrapperspb.StringValue, *wrapperspb.StringValue](name, client, server, do)
}

// Lines returns a copy of the chat history.
func (r *Room) Lines() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.lines)
}

// A member is the progress of a Talk call.
type member struct {
	name  string
	sent  int // the number of lines that the member has been sent
	own   int // the number of its own latest line
	state wrapperspb.StringValue
}

func (m *member) save() { m.state.Value = fmt.Sprintf("%q %d %d", m.name, m.sent, m.own) }

// talk receives a message only after it has sent the previous one back, so a client that does not
// read cannot write either.
func (r *Room) talk(stream grpc.ServerStream) error {
	ctx := stream.Context()
	me := new(member)
	if understudy.StreamState(ctx, &me.state) {
		if _, err := fmt.Sscanf(me.state.Value, "%q %d %d", &me.name, &me.sent, &me.own); err != nil {
			return err
		}
	}
	understudy.Go(ctx, func(ctx context.Context) { r.sendLines(ctx, me, stream) })
	for {
		me.save()
		if me.sent < me.own {
			_ = understudy.Wait(ctx, understudy.NoTimeout,
				func() bool { return me.sent >= me.own }) // Receive returns the error too
		}
		text, err := Receive(stream)
		switch {
		case errors.Is(err, io.EOF):
			r.post(me.name + " leaves")
			return nil
		case err != nil:
			r.post(me.name + " is gone")
			return err
		case me.name == "":
			me.name = text
			me.own = r.post(text + " comes")
		default:
			me.own = r.post(me.name + ": " + text)
		}
	}
}

// sendLines sends all past and future lines, once the member has a name.
func (r *Room) sendLines(ctx context.Context, me *member, stream grpc.ServerStream) {
	for understudy.Wait(ctx, understudy.NoTimeout,
		func() bool { return me.name != "" && len(r.lines) > me.sent }) == nil {
		if Send(stream, r.lines[me.sent]) != nil {
			return
		}
		me.sent++
		me.save()
	}
}

// post records a line, and returns its number.
func (r *Room) post(line string) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lines = append(r.lines, line)
	close(r.more)
	r.more = make(chan struct{})
	return len(r.lines)
}

func (r *Room) upload(stream grpc.ServerStream) error {
	n := 0
	length := 0
	for {
		text, err := Receive(stream)
		switch {
		case errors.Is(err, io.EOF):
			return Send(stream, fmt.Sprintf("%d texts, %d bytes", n, length))
		case err != nil:
			return err
		}
		n++
		length += len(text)
	}
}

func (r *Room) statement(stream grpc.ServerStream) error {
	text, err := Receive(stream)
	for i := 0; err == nil && i < len(text); i++ {
		err = Send(stream, text)
	}
	return err
}

func (r *Room) watch(stream grpc.ServerStream) error {
	if _, err := Receive(stream); err != nil {
		return err
	}
	at := 0
	last := new(wrapperspb.StringValue)
	if understudy.LastDelivered(stream.Context(), last) {
		if _, err := fmt.Sscan(last.Value, &at); err != nil {
			return err
		}
	}
	for {
		r.mu.Lock()
		lines := r.lines[at:]
		more := r.more
		r.mu.Unlock()
		for _, line := range lines {
			at++
			if err := Send(stream, fmt.Sprint(at, " ", line)); err != nil {
				return err
			}
		}
		select { // a read-only handler runs concurrently with the others, so it may block
		case <-more:
		case <-stream.Context().Done():
			return stream.Context().Err()
		}
	}
}

// Send sends a string on a client or server stream.
func Send(stream interface{ SendMsg(any) error }, text string) error {
	return stream.SendMsg(wrapperspb.String(text))
}

// Receive receives a string from a client or server stream.
func Receive(stream interface{ RecvMsg(any) error }) (string, error) {
	var m wrapperspb.StringValue
	err := stream.RecvMsg(&m)
	return m.Value, err
}

// Snapshot implements replica.Snapshotter.
func (r *Room) Snapshot() (func(io.Writer) error, error) {
	lines := r.Lines()
	return func(w io.Writer) error { return json.NewEncoder(w).Encode(lines) }, nil
}

// Restore implements replica.Snapshotter.
func (r *Room) Restore(from io.Reader) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lines = nil
	return json.NewDecoder(from).Decode(&r.lines)
}

func (r *Room) String() string { return strings.Join(r.Lines(), "\n") }
