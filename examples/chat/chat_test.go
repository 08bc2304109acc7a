package chat

import (
	"bytes"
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

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const maxPending = 200

// cluster runs three chat replicas in fake time.
type cluster struct {
	*understudytest.Cluster
	t *testing.T
}

func withCluster(t *testing.T, f func(*testing.T, cluster)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f(t, cluster{understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			chatpb.RegisterChatServer(s, &Service{MaxPending: maxPending})
			return nil
		}, understudytest.Tables(Tables...), understudytest.ReplicaOptions(MethodOptions...)), t})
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

// testGuest is the client side of one Talk stream.
type testGuest struct {
	t      *testing.T
	stream grpc.BidiStreamingClient[chatpb.TalkRequest, chatpb.Line]
}

func (c cluster) join(name string) testGuest {
	c.t.Helper()
	stream, err := c.client(name).Talk(InRoom(c.t.Context(), "lobby"))
	if err == nil {
		err = stream.Send(&chatpb.TalkRequest{Name: name})
	}
	if err != nil {
		c.t.Fatal(err)
	}
	return testGuest{c.t, stream}
}

func (g testGuest) send(text string) {
	g.t.Helper()
	if err := g.stream.Send(&chatpb.TalkRequest{Text: text}); err != nil {
		g.t.Fatal(err)
	}
}

func (g testGuest) expect(want string) {
	g.t.Helper()
	line, err := g.stream.Recv()
	if got := strings.TrimPrefix(line.GetName()+": "+line.GetText(), ": "); err != nil || got != want {
		g.t.Fatalf("Recv() = %q, %v; want %q", got, err, want)
	}
}

func TestStreamsSurviveFailoverAndRejoin(t *testing.T) {
	withCluster(t, func(t *testing.T, c cluster) {
		ada := c.join("ada")
		ada.expect("ada joined")
		ben := c.join("ben")
		ada.expect("ben joined")
		ben.expect("ben joined")
		for i := range 4 {
			ada.send(fmt.Sprint(i))
			c.restartPrimary()
			ben.expect(fmt.Sprint("ada: ", i))
			ada.expect(fmt.Sprint("ada: ", i))
		}
		if err := ben.stream.CloseSend(); err != nil {
			t.Fatal(err)
		}
		ada.expect("ben left")
		ben.expect("ben left")
		if _, err := ben.stream.Recv(); !errors.Is(err, io.EOF) {
			t.Errorf("Recv after leaving: got %v, want EOF", err)
		}
	})
}

// A guest that stops reading does not block the others and misses no line, even across failovers.
func TestSlowGuestReceivesAllLines(t *testing.T) {
	withCluster(t, func(t *testing.T, c cluster) {
		slow := c.join("slow")
		slow.expect("slow joined")
		ada := c.join("ada")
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

func TestStalledGuestIsDisconnected(t *testing.T) {
	withCluster(t, func(t *testing.T, c cluster) {
		slow := c.join("slow")
		slow.expect("slow joined")
		ada := c.join("ada")
		ada.expect("ada joined")
		text := strings.Repeat("x", 500)
		for range maxPending + 400 { // the extra lines fill the flow-control window
			ada.send(text)
			ada.expect("ada: " + text)
		}
		var err error
		received := 0
		for ; err == nil; received++ {
			_, err = slow.stream.Recv()
		}
		if status.Code(err) != codes.ResourceExhausted || received > 400 {
			t.Errorf("received %d lines, then %v; want at most 400, then ResourceExhausted", received, err)
		}
		ada.expect("slow disconnected")
	})
}

func TestHistoryResumesAfterFailover(t *testing.T) {
	withCluster(t, func(t *testing.T, c cluster) {
		ada := c.join("ada")
		ada.expect("ada joined")
		long := strings.Repeat("語", maxText) // the history exceeds the flow-control window
		for range maxArchived - 1 {
			ada.send(long)
			ada.expect("ada: " + long)
		}
		history, err := c.client("reader").History(t.Context(), &chatpb.HistoryRequest{Room: "lobby"})
		if err != nil {
			t.Fatal(err)
		}
		for n := uint64(1); n <= maxArchived; n++ {
			line, err := history.Recv()
			if err != nil || line.Number != n {
				t.Fatalf("reading line %d: got line %d, %v", n, line.GetNumber(), err)
			}
			if n == 10 {
				c.Kill(c.Primary())
			}
		}
		if _, err := history.Recv(); !errors.Is(err, io.EOF) {
			t.Errorf("Recv after the last line: got %v, want EOF", err)
		}
	})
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
