package testservice

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
)

// Room is a service with each kind of streams. Its state is what was said in it.
//
//	Talk       both stream: the first message is a name; then its caller hears all that was said, and
//	           what everybody says from then on
//	Upload     the client streams: texts, of which the reply is the number and the length
//	Statement  the server streams: as many messages as the request is long, each with the whole of it
//	Watch      the same, read-only: each line with its number, and those that follow
//
// Talk's handler can be entered again by a replica that joins; the others can't.
type Room struct {
	mu      sync.Mutex // tests read lines, too
	lines   []string
	more    chan struct{} // closed when there are more
	members map[uint64]grpc.ServerStream
}

// NewRoom returns an empty one.
func NewRoom() *Room {
	return &Room{members: map[uint64]grpc.ServerStream{}, more: make(chan struct{})}
}

// RoomDesc is its description.
var RoomDesc = Describe("test.Room",
	textStream("Talk", true, true, (*Room).talk),
	textStream("Upload", true, false, (*Room).upload),
	textStream("Statement", false, true, (*Room).statement),
	textStream("Watch", false, true, (*Room).watch).ReadOnly())

func textStream(name string, client, server bool, do func(*Room, grpc.ServerStream) error) Method {
	return Streaming[*Room, *wrapperspb.StringValue, *wrapperspb.StringValue](name, client, server, do)
}

// Lines are what was said.
func (r *Room) Lines() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.lines)
}

func (r *Room) talk(stream grpc.ServerStream) error {
	ctx, me := stream.Context(), new(wrapperspb.StringValue)
	understudy.StreamState(ctx, me)
	id := understudy.StreamID(ctx)
	if me.Value != "" { // on a replica that joins
		r.members[id] = stream
	}
	defer delete(r.members, id)
	for {
		text, err := Receive(stream)
		switch {
		case errors.Is(err, io.EOF):
			delete(r.members, id)
			r.broadcast(me.Value + " leaves")
			return nil
		case err != nil:
			delete(r.members, id)
			r.broadcast(me.Value + " is gone")
			return err
		case me.Value == "":
			for _, line := range r.lines {
				if err := Send(stream, line); err != nil {
					return err
				}
			}
			me.Value = text
			r.members[id] = stream
			r.broadcast(text + " comes")
		default:
			r.broadcast(me.Value + ": " + text)
		}
	}
}

// say tells all members, in the same order on each replica.
func (r *Room) broadcast(line string) {
	r.mu.Lock()
	r.lines = append(r.lines, line)
	close(r.more)
	r.more = make(chan struct{})
	r.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(r.members)) {
		_ = Send(r.members[id], line) // one that can't hear is told itself
	}
}

func (r *Room) upload(stream grpc.ServerStream) error {
	n, length := 0, 0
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
	at, last := 0, new(wrapperspb.StringValue)
	if understudy.LastDelivered(stream.Context(), last) {
		if _, err := fmt.Sscan(last.Value, &at); err != nil {
			return err
		}
	}
	for {
		r.mu.Lock()
		lines, more := r.lines[at:], r.more
		r.mu.Unlock()
		for _, line := range lines {
			at++
			if err := Send(stream, fmt.Sprint(at, " ", line)); err != nil {
				return err
			}
		}
		select { // it takes no turns
		case <-more:
		case <-stream.Context().Done():
			return stream.Context().Err()
		}
	}
}

// Send sends a text, and Receive receives one, on either side's stream.
func Send(stream interface{ SendMsg(any) error }, text string) error {
	return stream.SendMsg(wrapperspb.String(text))
}

// Receive is Send's inverse.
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
	r.lines, r.members = nil, map[uint64]grpc.ServerStream{}
	return json.NewDecoder(from).Decode(&r.lines)
}

func (r *Room) String() string { return strings.Join(r.Lines(), "\n") }
