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
const maxPendingLines = 8

// chats is a member of the chat, and another one when its call has ended.
func (c *client) chatLoop(load ledger.Load, draining <-chan struct{}) {
	for {
		select {
		case <-draining:
			return
		case <-time.After(load.Pause):
		}
		c.mu.Lock()
		c.members++
		m := &chatter{c: c, number: c.members, slots: make(chan struct{}, maxPendingLines), pending: map[uint64]ledger.Call{}}
		c.mu.Unlock()
		m.chat(load, draining)
	}
}

// chatter is a member of the chat.
type chatter struct {
	c      *client
	number uint64
	slots  chan struct{} // has one for each line that it has said, and not heard

	mu      sync.Mutex // guards what follows
	pending map[uint64]ledger.Call
}

// chat says lines until it is time to rest, and hears what all say until the call ends.
func (m *chatter) chat(load ledger.Load, draining <-chan struct{}) {
	ctx, cancel := context.WithCancel(context.Background())
	chat, err := ledger.NewClient(m.c.conn).Chat(ctx)
	var sender sync.WaitGroup
	if err == nil {
		sender.Go(func() { m.sendLoop(ctx, chat, load, draining) })
	}
	for err == nil {
		var l ledger.Line
		if l, err = chat.Recv(); err == nil {
			m.handleLine(l)
		}
	}
	cancel()
	sender.Wait()
	for _, call := range m.pending { // it isn't known what became of these
		call.End, call.Code, call.Text = process.Now(), status.Code(err), err.Error()
		if errors.Is(err, io.EOF) {
			call.Code = codes.Internal
		}
		m.c.link.Notify(ledger.Event{Call: &call})
	}
}

func (m *chatter) sendLoop(ctx context.Context, chat ledger.Chat, load ledger.Load, draining <-chan struct{}) {
	padding := strings.Repeat("x", load.Padding)
	for {
		select {
		case <-draining:
			_ = chat.CloseSend()
			return
		case <-ctx.Done():
			return
		case <-time.After(load.Pause):
		}
		select {
		case m.slots <- struct{}{}:
		case <-ctx.Done():
			return
		}
		if chat.Send(m.startCall(), padding) != nil {
			return // Hear says why
		}
	}
}

// begins notes a line that is about to be said: a call like any other.
func (m *chatter) startCall() ledger.Entry {
	m.c.mu.Lock()
	m.c.started++
	e := ledger.Entry{Client: m.c.name, Call: m.c.started}
	m.c.mu.Unlock()
	m.mu.Lock()
	defer m.mu.Unlock()
	m.pending[e.Call] = ledger.Call{Call: e.Call, Start: process.Now(), IsChat: true}
	return e
}

func (m *chatter) handleLine(l ledger.Line) {
	at := process.Now()
	m.c.link.Notify(ledger.Event{Received: &ledger.Received{Member: m.number, At: at, Line: l}})
	m.mu.Lock()
	call, own := m.pending[l.Entry.Call]
	if own = own && l.Entry.Client == m.c.name; own {
		delete(m.pending, l.Entry.Call)
	}
	m.mu.Unlock()
	if !own {
		return
	}
	<-m.slots
	call.End, call.Position = at, l.Position
	m.c.link.Notify(ledger.Event{Call: &call})
	m.c.countAccepted()
}
