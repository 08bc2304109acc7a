package main

import (
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
)

// archive stores the recent lines of each room. It needs a lock because History is read-only and
// runs concurrently with other handlers. Stored lines are immutable.
type archive struct {
	mu    sync.Mutex // guards rooms
	rooms map[string][]*chatpb.Line
}

// minRetained is the number of lines left after a room is trimmed, which happens at twice that
// size.
const minRetained = 1000

func newArchive() *archive { return &archive{rooms: map[string][]*chatpb.Line{}} }

// add assigns the room's next line number to line and stores it.
func (a *archive) add(room string, line *chatpb.Line) {
	a.mu.Lock()
	defer a.mu.Unlock()
	lines := a.rooms[room]
	line.Number = 1
	if n := len(lines); n > 0 {
		line.Number = lines[n-1].Number + 1
	}
	if len(lines) == 2*minRetained {
		lines = slices.Clone(lines[minRetained:])
	}
	a.rooms[room] = append(lines, line)
}

// after returns the room's retained lines with numbers greater than number.
func (a *archive) after(room string, number uint64) []*chatpb.Line {
	a.mu.Lock()
	defer a.mu.Unlock()
	lines := a.rooms[room]
	i, _ := slices.BinarySearchFunc(lines, number+1, func(line *chatpb.Line, number uint64) int {
		return int(line.Number) - int(number)
	})
	return slices.Clone(lines[i:])
}

// Snapshot captures the state while no handler is modifying it. The returned function may run
// concurrently with later calls, so it writes a copy.
func (a *archive) Snapshot() (write func(io.Writer) error, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	copied := &chatpb.Rooms{Rooms: map[string]*chatpb.Lines{}}
	for room, lines := range a.rooms {
		copied.Rooms[room] = &chatpb.Lines{Lines: slices.Clone(lines)}
	}
	return func(w io.Writer) error {
		b, err := proto.Marshal(copied)
		if err == nil {
			_, err = w.Write(b)
		}
		return err
	}, nil
}

// Restore replaces the state with a snapshot.
func (a *archive) Restore(r io.Reader) error {
	b, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	var from chatpb.Rooms
	if err := proto.Unmarshal(b, &from); err != nil {
		return err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.rooms = map[string][]*chatpb.Line{}
	for room, lines := range from.Rooms {
		a.rooms[room] = lines.Lines
	}
	return nil
}

// transcripts returns the formatted lines of each room.
func (a *archive) transcripts() map[string][]string {
	a.mu.Lock()
	defer a.mu.Unlock()
	all := map[string][]string{}
	for room, lines := range a.rooms {
		for _, line := range lines {
			all[room] = append(all[room], formatLine(line))
		}
	}
	return all
}

func formatLine(line *chatpb.Line) string {
	text := fmt.Sprintf("%d %s ", line.Number, line.At.AsTime().Format(time.TimeOnly))
	if line.Name != "" {
		text += line.Name + ": "
	}
	return text + line.Text
}
