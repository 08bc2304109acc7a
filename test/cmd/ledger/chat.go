package main

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// unheard is how many lines a member says before it has heard the first of them: what a takeover
// has held up comes together, and each member's window must have room for it.
const unheard = 8

// chats is a member of the chat, and another one when its call has ended.
func (c *client) chats(load ledger.Load, resting <-chan struct{}) {
	for {
		select {
		case <-resting:
			return
		case <-time.After(load.Pause):
		}
		c.mu.Lock()
		c.members++
		m := &chatter{c: c, number: c.members, room: make(chan struct{}, unheard), said: map[uint64]ledger.Call{}}
		c.mu.Unlock()
		m.chat(load, resting)
	}
}

// chatter is a member of the chat.
type chatter struct {
	c      *client
	number uint64
	room   chan struct{} // has one for each line that it has said, and not heard

	mu   sync.Mutex // guards what follows
	said map[uint64]ledger.Call
}

// chat says lines until it is time to rest, and hears what all say until the call ends.
func (m *chatter) chat(load ledger.Load, resting <-chan struct{}) {
	ctx, cancel := context.WithCancel(context.Background())
	chat, err := ledger.NewClient(m.c.conn).Chat(ctx)
	var speaks sync.WaitGroup
	if err == nil {
		speaks.Go(func() { m.speaks(ctx, chat, load, resting) })
	}
	for err == nil {
		var l ledger.Line
		if l, err = chat.Hear(); err == nil {
			m.hears(l)
		}
	}
	cancel()
	speaks.Wait()
	for _, call := range m.said { // it isn't known what became of these
		call.End, call.Code, call.Text = process.Now(), status.Code(err), err.Error()
		if errors.Is(err, io.EOF) {
			call.Code = codes.Internal
		}
		m.c.link.Tell(ledger.Event{Call: &call})
	}
}

func (m *chatter) speaks(ctx context.Context, chat ledger.Chat, load ledger.Load, resting <-chan struct{}) {
	padding := strings.Repeat("x", load.Padding)
	for {
		select {
		case <-resting:
			_ = chat.Leave()
			return
		case <-ctx.Done():
			return
		case <-time.After(load.Pause):
		}
		select {
		case m.room <- struct{}{}:
		case <-ctx.Done():
			return
		}
		if chat.Say(m.begins(), padding) != nil {
			return // Hear says why
		}
	}
}

// begins notes a line that is about to be said: a call like any other.
func (m *chatter) begins() ledger.Entry {
	m.c.mu.Lock()
	m.c.begun++
	e := ledger.Entry{Client: m.c.name, Call: m.c.begun}
	m.c.mu.Unlock()
	m.mu.Lock()
	defer m.mu.Unlock()
	m.said[e.Call] = ledger.Call{Call: e.Call, Start: process.Now(), Said: true}
	return e
}

func (m *chatter) hears(l ledger.Line) {
	at := process.Now()
	m.c.link.Tell(ledger.Event{Heard: &ledger.Heard{Member: m.number, At: at, Line: l}})
	m.mu.Lock()
	call, own := m.said[l.Entry.Call]
	if own = own && l.Entry.Client == m.c.name; own {
		delete(m.said, l.Entry.Call)
	}
	m.mu.Unlock()
	if !own {
		return
	}
	<-m.room
	call.End, call.Place = at, l.Place
	m.c.link.Tell(ledger.Event{Call: &call})
	m.c.accepts()
}
