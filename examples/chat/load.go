package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
)

var rooms = []string{"lobby", "kitchen", "garden"}

const (
	hangs       = 10 * time.Second       // a guest who hears nothing of what it has said
	rest        = time.Second            // of slow guests, after each line of theirs
	beside      = 100 * time.Millisecond // between attachments, and between histories
	afterFailed = 100 * time.Millisecond // nobody spins on errors
)

// A load is guests who talk, and others who attach files and read histories meanwhile.
type load struct {
	demo.Calls
	chat   chatpb.ChatClient
	guests int
	book   *book

	stopping chan struct{}
	calling  sync.WaitGroup
}

func newLoad(c chatpb.ChatClient, guests int) *load {
	return &load{chat: c, guests: guests, book: newBook(), stopping: make(chan struct{})}
}

// Start implements demo.Load.
func (l *load) Start() {
	for i := range l.guests {
		g := &guest{load: l, name: fmt.Sprintf("guest%d", i), room: rooms[i%len(rooms)], stays: 1000}
		if i%4 == 3 {
			g.name, g.slow, g.stays = fmt.Sprintf("slow%d", i), true, 3
		}
		l.repeat(0, g.visit)
	}
	l.repeat(beside, l.attach)
	l.repeat(beside, l.read)
}

// Stop implements demo.Load: all guests leave, and hear the rest of what was said until then.
func (l *load) Stop() any {
	close(l.stopping)
	l.calling.Wait()
	return l.book.verdict()
}

// repeat does something again and again, until the load is stopped. What fails is counted.
func (l *load) repeat(pause time.Duration, do func(context.Context) error) {
	l.calling.Go(func() {
		for wait := pause; !l.pause(wait); {
			ctx, cancel := context.WithCancel(context.Background())
			began := time.Now()
			wait = pause
			if err := do(ctx); err != nil {
				l.Add(began, err)
				wait = afterFailed
			}
			cancel()
		}
	})
}

// pause returns true, at once, when the load is stopped.
func (l *load) pause(d time.Duration) (stopped bool) {
	select {
	case <-l.stopping:
		return true
	default:
	}
	if d == 0 {
		return false
	}
	select {
	case <-l.stopping:
		return true
	case <-time.After(d):
		return false
	}
}

// A guest visits one room, again and again.
type guest struct {
	*load
	name, room string
	stays      int    // for so many lines of its own
	slow       bool   // it rests, and doesn't read meanwhile
	next       uint64 // the number of the line that it should hear now; 0: it has just come
}

// visit is one call of Talk: the guest comes, says its lines, each when it has heard the one
// before, and leaves.
func (g *guest) visit(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	late := time.AfterFunc(hangs, func() { cancel(errors.New("it hears nothing")) })
	defer late.Stop()
	stream, err := g.chat.Talk(ctx)
	if err != nil {
		return err
	}
	g.next = 0
	began := time.Now()
	_ = stream.Send(&chatpb.TalkRequest{Room: g.room, Name: g.name}) // if it fails, Recv says why
	if err := g.hear(stream, "", g.name+" comes"); err != nil {
		return err
	}
	for said := 1; said <= g.stays; said++ {
		if !g.slow { // else the time would be its own
			g.Add(began, nil)
		}
		if g.pause(0) || g.slow && g.pause(rest) {
			break
		}
		late.Reset(hangs)
		began = time.Now()
		text := fmt.Sprint("line ", said)
		_ = stream.Send(&chatpb.TalkRequest{Text: text})
		if err := g.hear(stream, g.name, text); err != nil {
			return err
		}
	}
	late.Reset(hangs)
	_ = stream.CloseSend()
	if err := g.hear(stream, "", g.name+" leaves"); err != nil {
		return err
	}
	line, err := stream.Recv()
	if errors.Is(err, io.EOF) {
		return nil
	}
	if err == nil {
		g.book.misses(g.name, g.room, transcribe(line), "good bye")
	}
	return err
}

// hear reads until the guest's own line comes, which it has just said.
func (g *guest) hear(stream grpc.BidiStreamingClient[chatpb.TalkRequest, chatpb.Line], name, text string) error {
	for {
		line, err := stream.Recv()
		if err != nil {
			return err
		}
		came := g.next == 0
		g.next = g.book.hears(g.name, g.room, line, g.next)
		if line.GetName() == name && line.GetText() == text {
			return nil
		}
		if came || line.GetName() == g.name {
			g.book.misses(g.name, g.room, transcribe(line), text)
		}
	}
}

// attach sends a file.
func (l *load) attach(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, hangs)
	defer cancel()
	file := bytes.Repeat([]byte(fmt.Sprint(rand.Uint64())), 10_000)
	got, err := attach(ctx, l.chat, bytes.NewReader(file))
	if err == nil && (got.GetSize() != uint64(len(file)) || got.GetCrc32() != crc32.ChecksumIEEE(file)) {
		err = fmt.Errorf("of %d bytes an attachment has %d, or others", len(file), got.GetSize())
	}
	return err
}

// read reads a history.
func (l *load) read(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, hangs)
	defer cancel()
	room := rooms[rand.N(len(rooms))]
	stream, err := l.chat.History(ctx, &chatpb.HistoryRequest{Room: room})
	for next := uint64(0); err == nil; {
		var line *chatpb.Line
		if line, err = stream.Recv(); err == nil {
			next = l.book.hears("a reader", room, line, next)
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
