package main

import (
	"maps"
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
)

// A book has what the guests of this process have heard, and finds where they disagree. Its methods
// may run concurrently.
type book struct {
	mu    sync.Mutex          // guards what follows
	rooms map[string][]string // each line, as who was first to hear it wrote it down; empty: nobody has
	found demo.Verdict
}

func newBook() *book { return &book{rooms: map[string][]string{}} }

// hears compares a line with what others have heard, and with the number that it should have; who
// hears its first one has no such number yet: 0. It returns the next line's.
func (b *book) hears(who, room string, line *chatpb.Line, should uint64) (next uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	n, text := line.GetNumber(), transcribe(line)
	switch {
	case should > 0 && n < should:
		b.found.Duplicated++
		b.found.Find("%s, %s: after line %d comes %q", room, who, should-1, text)
	case should > 0 && n > should:
		b.found.Lost += int(n - should)
		b.found.Find("%s, %s: after line %d comes %q", room, who, should-1, text)
	}
	for uint64(len(b.rooms[room])) < n {
		b.rooms[room] = append(b.rooms[room], "")
	}
	switch heard := &b.rooms[room][n-1]; *heard {
	case "":
		*heard = text
	case text:
	default:
		b.found.Lost++
		b.found.Find("%s: %s has heard %q, others %q", room, who, text, *heard)
	}
	return n + 1
}

// misses notes that who has heard something else than what it said itself.
func (b *book) misses(who, room, heard, said string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.found.Lost++
	b.found.Find("%s: %s has said %q, and heard %q", room, who, said, heard)
}

// verdict is what was found until now.
func (b *book) verdict() demo.Verdict {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.found
}

// judge adds to what the guests have found where replicas differ from the reference: by their
// transcripts, room by room.
func judge(found demo.Verdict, replicas map[string]map[string][]string, reference string) demo.Verdict {
	for _, name := range slices.Sorted(maps.Keys(replicas)) {
		rooms := maps.Clone(replicas[reference])
		maps.Copy(rooms, replicas[name])
		for _, room := range slices.Sorted(maps.Keys(rooms)) {
			if got, want := replicas[name][room], replicas[reference][room]; !slices.Equal(got, want) {
				found.Lost++
				found.Find("%s: %s has %d lines, the last is %q; %s has %d, the last is %q", room, name, len(got),
					last(got), reference, len(want), last(want))
			}
		}
	}
	return found
}

func last(lines []string) string {
	if len(lines) == 0 {
		return ""
	}
	return lines[len(lines)-1]
}
