package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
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
	recentLines        = 50                     // of a history read, and of a replica's transcript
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
	next          uint64 // the next expected line number
}

// visit makes a Talk and a Listen call. The guest joins, sends each line after it has received the
// previous one, and leaves.
func (g *guest) visit(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timeout := time.AfterFunc(callTimeout, func() { cancel(errors.New("timed out waiting for the echo")) })
	defer timeout.Stop()
	after := g.checker.newest(g.room)
	g.next = after + 1
	lines, err := g.client.Listen(ctx, &chatpb.ListenRequest{Room: g.room, After: after})
	if err != nil {
		return err
	}
	stream, err := g.client.Talk(chat.InRoom(ctx, g.room))
	if err != nil {
		return err
	}
	left := new(chatpb.Line)
	ended := make(chan error, 1)
	go func() {
		err := stream.RecvMsg(left)
		if err != nil {
			cancel(err)
		}
		ended <- err
	}()
	began := time.Now()
	_ = stream.Send(&chatpb.TalkRequest{Name: g.name}) // RecvMsg returns any error
	_, err = g.awaitEcho(lines, "", g.name+" joined")
	for n := 1; n <= g.linesPerVisit && err == nil; n++ {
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
		_, err = g.awaitEcho(lines, g.name, text)
	}
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	timeout.Reset(callTimeout)
	_ = stream.CloseSend()
	if err := <-ended; err != nil {
		return err
	}
	echo, err := g.awaitEcho(lines, "", g.name+" left")
	if err == nil && echo.GetNumber() != left.GetNumber() {
		g.checker.reportBadEcho(g.name, g.room, chat.FormatLine(echo), chat.FormatLine(left))
	}
	return err
}

// awaitEcho reads and checks lines until the line that the guest has just sent arrives. Only the
// remains of a failed visit may precede it under the guest's name, and they precede the joining.
func (g *guest) awaitEcho(lines grpc.ServerStreamingClient[chatpb.Line], name, text string) (*chatpb.Line, error) {
	for {
		line, err := lines.Recv()
		if err != nil {
			return nil, err
		}
		g.next = g.checker.observe(g.name, g.room, line, g.next)
		if line.GetName() == name && line.GetText() == text {
			return line, nil
		}
		if line.GetName() == g.name && text != g.name+" joined" {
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

// read checks the recent lines of a random room.
func (l *load) read(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	room := rooms[rand.N(len(rooms))]
	newest := l.checker.newest(room)
	after := newest - min(newest, recentLines)
	lines, err := l.client.Listen(ctx, &chatpb.ListenRequest{Room: room, After: after})
	for next := after + 1; err == nil && next <= newest; {
		var line *chatpb.Line
		if line, err = lines.Recv(); err == nil {
			next = l.checker.observe("a reader", room, line, next)
		}
	}
	return err
}
