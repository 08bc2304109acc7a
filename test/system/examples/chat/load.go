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

	"github.com/understudy-rpc/understudy/examples/chat"
	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

var rooms = []string{"lobby", "kitchen", "garden"}

const (
	callTimeout        = 10 * time.Second       // for one echoed line, upload or history read
	slowGuestPause     = time.Second            // how long a slow guest stops reading after each line
	backgroundInterval = 100 * time.Millisecond // between uploads, and between history reads
	errorBackoff       = 100 * time.Millisecond // pause after a failed call
)

// load runs the chatting guests, plus file uploads and one history reader.
type load struct {
	demo.Recorder
	client  chatpb.ChatClient
	guests  int
	checker *checker

	stopping chan struct{}
	wg       sync.WaitGroup
}

func newLoad(c chatpb.ChatClient, guests int) *load {
	return &load{client: c, guests: guests, checker: newChecker(), stopping: make(chan struct{})}
}

// Start implements demo.Load.
func (l *load) Start() {
	for i := range l.guests {
		g := &guest{load: l, name: fmt.Sprintf("guest%d", i), room: rooms[i%len(rooms)], linesPerVisit: 1000}
		if i%4 == 3 {
			g.name = fmt.Sprintf("slow%d", i)
			g.slow = true
			g.linesPerVisit = 3
		}
		l.repeat(0, g.visit)
	}
	l.wg.Go(l.startUploads)
	l.repeat(backgroundInterval, l.read)
}

// Stop implements demo.Load. Each guest leaves its room and reads its remaining lines.
func (l *load) Stop() any {
	close(l.stopping)
	l.wg.Wait()
	return l.checker.verdict()
}

// repeat calls do in a background loop until the load is stopped, and records its failures.
func (l *load) repeat(pause time.Duration, do func(context.Context) error) {
	l.wg.Go(func() {
		for wait := pause; !l.sleep(wait); {
			ctx, cancel := context.WithCancel(context.Background())
			began := time.Now()
			wait = pause
			if err := do(ctx); err != nil {
				l.Add(began, err)
				wait = errorBackoff
			}
			cancel()
		}
	})
}

// startUploads starts an upload every backgroundInterval until the load is stopped, and records
// the failures. It does not wait for earlier uploads: a call that the group accepted before an
// outage waits until the outage ends, and only a new call shows that the group refuses writes.
func (l *load) startUploads() {
	for !l.sleep(backgroundInterval) {
		l.wg.Go(func() {
			began := time.Now()
			if err := l.attach(context.Background()); err != nil {
				l.Add(began, err)
			}
		})
	}
}

// sleep waits for d. It returns true early if the load is stopped.
func (l *load) sleep(d time.Duration) (stopped bool) {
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

// guest is a simulated user that repeatedly joins and leaves one room.
type guest struct {
	*load
	name, room    string
	linesPerVisit int
	slow          bool   // stops reading after each line that it sends
	next          uint64 // next expected line number; 0 before the first line
}

// visit makes one Talk call. The guest joins, sends each line after the previous one is echoed, and
// leaves.
func (g *guest) visit(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timeout := time.AfterFunc(callTimeout, func() { cancel(errors.New("timed out waiting for the echo")) })
	defer timeout.Stop()
	stream, err := g.client.Talk(chat.InRoom(ctx, g.room))
	if err != nil {
		return err
	}
	g.next = 0
	began := time.Now()
	_ = stream.Send(&chatpb.TalkRequest{Name: g.name}) // Recv returns any error
	if err := g.awaitEcho(stream, "", g.name+" joined"); err != nil {
		return err
	}
	for n := 1; n <= g.linesPerVisit; n++ {
		if !g.slow { // a slow guest's latency would measure its own backlog
			g.Add(began, nil)
		}
		if g.sleep(0) || g.slow && g.sleep(slowGuestPause) {
			break
		}
		timeout.Reset(callTimeout)
		began = time.Now()
		text := fmt.Sprint("line ", n)
		_ = stream.Send(&chatpb.TalkRequest{Text: text})
		if err := g.awaitEcho(stream, g.name, text); err != nil {
			return err
		}
	}
	timeout.Reset(callTimeout)
	_ = stream.CloseSend()
	if err := g.awaitEcho(stream, "", g.name+" left"); err != nil {
		return err
	}
	line, err := stream.Recv()
	if errors.Is(err, io.EOF) {
		return nil
	}
	if err == nil {
		g.checker.reportBadEcho(g.name, g.room, chat.FormatLine(line), "end of stream")
	}
	return err
}

// awaitEcho reads and checks lines until the line that the guest just sent arrives.
func (g *guest) awaitEcho(stream grpc.BidiStreamingClient[chatpb.TalkRequest, chatpb.Line], name, text string) error {
	for {
		line, err := stream.Recv()
		if err != nil {
			return err
		}
		first := g.next == 0
		g.next = g.checker.observe(g.name, g.room, line, g.next)
		if line.GetName() == name && line.GetText() == text {
			return nil
		}
		if first || line.GetName() == g.name {
			g.checker.reportBadEcho(g.name, g.room, chat.FormatLine(line), text)
		}
	}
}

// attach uploads a random file and checks the reply.
func (l *load) attach(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	file := bytes.Repeat([]byte(fmt.Sprint(rand.Uint64())), 10_000)
	got, err := chat.Attach(chat.InRoom(ctx, rooms[rand.N(len(rooms))]), l.client, bytes.NewReader(file))
	if err == nil && (got.GetSize() != uint64(len(file)) || got.GetCrc32() != crc32.ChecksumIEEE(file)) {
		err = fmt.Errorf("attach: size or checksum mismatch: sent %d bytes, server counted %d",
			len(file), got.GetSize())
	}
	return err
}

// read fetches and checks the history of a random room.
func (l *load) read(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	room := rooms[rand.N(len(rooms))]
	stream, err := l.client.History(ctx, &chatpb.HistoryRequest{Room: room})
	for next := uint64(0); err == nil; {
		var line *chatpb.Line
		if line, err = stream.Recv(); err == nil {
			next = l.checker.observe("a reader", room, line, next)
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
