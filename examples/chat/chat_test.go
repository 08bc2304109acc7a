package chat

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"strings"
	"testing"
	"testing/synctest"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// cluster runs three chat replicas in fake time.
type cluster struct {
	*understudytest.Cluster
	t *testing.T
}

func withCluster(t *testing.T, f func(*testing.T, cluster)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f(t, cluster{understudytest.New(t, 3, func(s grpc.ServiceRegistrar) {
			chatpb.RegisterChatServer(s, Service{})
		}, understudytest.Tables(Lines), understudytest.ReplicaOptions(MethodOptions...),
			understudytest.OrdinaryHandlers()), t})
	})
}

// restartPrimary kills the primary, restarts it after the failover, and waits until it is in-sync.
func (c cluster) restartPrimary() {
	c.t.Helper()
	i := c.Primary()
	c.Kill(i)
	c.Primary()
	c.Start(i)
	c.AwaitInSync(3)
}

func (c cluster) client(host string) chatpb.ChatClient { return chatpb.NewChatClient(c.Dial(host)) }

// testGuest is the client side of a Talk and a Listen call.
type testGuest struct {
	t          *testing.T
	stream     grpc.ClientStreamingClient[chatpb.TalkRequest, chatpb.Line]
	lines      grpc.ServerStreamingClient[chatpb.Line]
	disconnect context.CancelFunc
}

// join enters the lobby, and listens to the lines that follow the number after.
func (c cluster) join(name string, after uint64) testGuest {
	c.t.Helper()
	ctx, cancel := context.WithCancel(c.t.Context())
	client := c.client(name)
	lines, err := client.Listen(ctx, &chatpb.ListenRequest{Room: "lobby", After: after})
	if err != nil {
		c.t.Fatal(err)
	}
	stream, err := client.Talk(InRoom(ctx, "lobby"))
	if err == nil {
		err = stream.Send(&chatpb.TalkRequest{Name: name})
	}
	if err != nil {
		c.t.Fatal(err)
	}
	return testGuest{c.t, stream, lines, cancel}
}

func (g testGuest) send(text string) {
	g.t.Helper()
	if err := g.stream.Send(&chatpb.TalkRequest{Text: text}); err != nil {
		g.t.Fatal(err)
	}
}

func (g testGuest) expect(want string) {
	g.t.Helper()
	line, err := g.lines.Recv()
	if got := strings.TrimPrefix(line.GetName()+": "+line.GetText(), ": "); err != nil || got != want {
		g.t.Fatalf("Recv() = %q, %v; want %q", got, err, want)
	}
}

func TestStreamsSurviveFailoverAndRejoin(t *testing.T) {
	withCluster(t, func(t *testing.T, c cluster) {
		ada := c.join("ada", 0)
		ada.expect("ada joined")
		ben := c.join("ben", 1)
		ada.expect("ben joined")
		ben.expect("ben joined")
		for i := range 4 {
			ada.send(fmt.Sprint(i))
			c.restartPrimary()
			ben.expect(fmt.Sprint("ada: ", i))
			ada.expect(fmt.Sprint("ada: ", i))
		}
		if line, err := ben.stream.CloseAndRecv(); err != nil || line.Number != 7 {
			t.Errorf("CloseAndRecv() = %v, %v; want line 7", line, err)
		}
		ada.expect("ben left")
		ben.expect("ben left")
		ada.disconnect()
		ben.expect("ada disconnected")
	})
}

// A guest that stops reading does not block the others and misses no line, even across failovers.
func TestSlowGuestReceivesAllLines(t *testing.T) {
	withCluster(t, func(t *testing.T, c cluster) {
		slow := c.join("slow", 0)
		slow.expect("slow joined")
		ada := c.join("ada", 1)
		ada.expect("ada joined")
		long := strings.Repeat("x", 1000)
		for i := range 200 { // more than a flow-control window
			ada.send(fmt.Sprint(i, long))
			ada.expect(fmt.Sprint("ada: ", i, long))
			if i%50 == 49 {
				c.restartPrimary()
			}
		}
		slow.expect("ada joined")
		for i := range 200 {
			slow.expect(fmt.Sprint("ada: ", i, long))
		}
	})
}

func TestListenerGetsOutOfRangeAfterLinesExpire(t *testing.T) {
	t.Parallel()
	ctx := understudytest.Context(t, Lines)
	for range maxLines + 2 {
		post(ctx, "lobby", "ada", "hello")
	}
	for after, want := range map[uint64]codes.Code{0: codes.OK, 1: codes.OutOfRange, 2: codes.OK} {
		s := &fakeStream{ctx: ctx}
		err := Service{}.Listen(&chatpb.ListenRequest{Room: "lobby", After: after}, s)
		if errors.Is(err, understudy.ErrTimeout) && len(s.sent) == maxLines && s.sent[0].Number == 3 {
			err = nil // called directly, Follow returns instead of waiting
		}
		if status.Code(err) != want {
			t.Errorf("Listen after %d sent %d lines, and returned %v; want %v", after, len(s.sent), err, want)
		}
	}
}

// fakeStream records the lines that a handler sends.
type fakeStream struct {
	grpc.ServerStream
	ctx  context.Context
	sent []*chatpb.Line
}

func (s *fakeStream) Context() context.Context { return s.ctx }

func (s *fakeStream) Send(line *chatpb.Line) error {
	s.sent = append(s.sent, line)
	return nil
}

func TestUploadSurvivesFailoverAndRejoin(t *testing.T) {
	withCluster(t, func(t *testing.T, c cluster) {
		file := bytes.Repeat([]byte("0123456789"), 10_000)
		chunks := 0
		got, err := Attach(InRoom(t.Context(), "lobby"), c.client("ada"), readerFunc(func(b []byte) (int, error) {
			chunks++
			if chunks%3 == 0 {
				c.restartPrimary()
			}
			at := min((chunks-1)*len(b), len(file))
			n := copy(b, file[at:])
			if n == 0 {
				return 0, io.EOF
			}
			return n, nil
		}))
		if err != nil || got.Size != uint64(len(file)) || got.Crc32 != crc32.ChecksumIEEE(file) {
			t.Errorf("Attach() = %v, %v; want the file's size and checksum", got, err)
		}
	})
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(b []byte) (int, error) { return f(b) }
