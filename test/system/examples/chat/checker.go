package main

import (
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/chat"
	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

// checker verifies that all guests receive the same lines, without gaps or duplicates. It is safe
// for concurrent use.
type checker struct {
	mu    sync.Mutex          // guards the fields below
	rooms map[string][]string // each line as first received; "" if not yet received
	found demo.Verdict
}

// maxGap separates lines that no guest has received yet from a jump of a topic's numbers.
const maxGap = 1 << 24

func newChecker() *checker { return &checker{rooms: map[string][]string{}} }

// observe checks a received line against the expected number and against the copy that other guests
// received. want is 0 for a guest's first line. It returns the next expected number.
func (c *checker) observe(name, room string, line *chatpb.Line, want uint64) (next uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := line.GetNumber()
	text := chat.FormatLine(line)
	switch {
	case want > 0 && n < want:
		c.found.Duplicated++
		c.found.Addf("%s, %s: after line %d received %q", room, name, want-1, text)
	case want > 0 && n > want:
		c.found.Lost += int(n - want)
		c.found.Addf("%s, %s: after line %d received %q", room, name, want-1, text)
	}
	if newest := uint64(len(c.rooms[room])); n > newest+maxGap { // filling the gap would exhaust the memory
		c.found.Lost++
		c.found.Addf("%s: the numbers have jumped from %d to %d, so the group may have lost lines", room, newest, n)
		return n + 1
	}
	for uint64(len(c.rooms[room])) < n {
		c.rooms[room] = append(c.rooms[room], "")
	}
	switch first := &c.rooms[room][n-1]; *first {
	case "":
		*first = text
	case text:
	default:
		c.found.Lost++
		c.found.Addf("%s: %s received %q, others %q", room, name, text, *first)
	}
	return n + 1
}

// newest returns the highest number that any guest has received in a room.
func (c *checker) newest(room string) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return uint64(len(c.rooms[room]))
}

// reportBadEcho records that a guest received a different line than it sent.
func (c *checker) reportBadEcho(name, room, received, sent string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.found.Lost++
	c.found.Addf("%s: %s sent %q but received %q", room, name, sent, received)
}

// verdict returns the findings so far.
func (c *checker) verdict() demo.Verdict {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.found
}

// verify adds a finding for each room in which a replica differs from the reference replica.
func verify(found demo.Verdict, replicas map[string]map[string][]string, reference string) demo.Verdict {
	for _, name := range slices.Sorted(maps.Keys(replicas)) {
		rooms := maps.Clone(replicas[reference])
		maps.Copy(rooms, replicas[name])
		for _, room := range slices.Sorted(maps.Keys(rooms)) {
			if got, want := replicas[name][room], replicas[reference][room]; !slices.Equal(got, want) {
				found.Lost++
				found.Addf("%s: %s has %d lines, the last is %q; %s has %d, the last is %q", room, name, len(got),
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

// transcripts returns the formatted recent lines of each room.
func transcripts(ctx context.Context) map[string][]string {
	all := map[string][]string{}
	for _, room := range rooms {
		newest := chat.Lines.Last(ctx, understudy.Key(room))
		for after := newest - min(newest, recentLines); after < newest; after++ {
			line, err := chat.Lines.Next(ctx, understudy.Key(room), after)
			if err != nil {
				all[room] = append(all[room], err.Error())
				break
			}
			all[room] = append(all[room], chat.FormatLine(line))
		}
	}
	return all
}
