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

// maxPendingLines limits the lines that a member has sent but not yet received back. They arrive in
// a burst after a takeover and must fit in every member's flow-control window.
const maxPendingLines = 8

// chatLoop runs one chat stream after another until the client drains.
func (c *client) chatLoop(load ledger.Load, draining <-chan struct{}) {
	for {
		select {
		case <-draining:
			return
		case <-time.After(load.Pause):
		}
		c.mu.Lock()
		c.members++
		m := &chatter{c: c, number: c.members, slots: make(chan struct{}, maxPendingLines),
			pending: map[uint64]ledger.Call{}}
		c.mu.Unlock()
		m.chat(load, draining)
	}
}

// chatter is a member of the chat.
type chatter struct {
	c      *client
	number uint64
	slots  chan struct{} // semaphore with one element per pending line

	mu      sync.Mutex // guards pending
	pending map[uint64]ledger.Call
}

// chat sends lines until the client drains, and receives lines until the stream ends.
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
	for _, call := range m.pending { // the outcome of these lines is unknown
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
			return // Recv returns the error
		}
	}
}

// startCall allocates a call number for the next line and records it as pending.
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
	own = own && l.Entry.Client == m.c.name
	if own {
		delete(m.pending, l.Entry.Call)
	}
	m.mu.Unlock()
	if !own {
		return
	}
	<-m.slots
	call.End = at
	call.Position = l.Position
	m.c.link.Notify(ledger.Event{Call: &call})
	m.c.countAccepted()
}
