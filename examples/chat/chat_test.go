package main

import (
	"bytes"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/examples/internal/demo/demotest"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The test binary is also the program that runs as a child.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && (os.Args[1] == "replica" || os.Args[1] == "client") {
		os.Exit(dispatch(os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
	}
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/understudy-rpc/understudy/internal/testutil/process.startAll"))
}

// The whole, with real processes: the primary is killed and comes back, and nothing is amiss.
func TestPlay(t *testing.T) {
	demotest.Survives(t, newPlay(runConfig{guests: 8,
		Config: demo.Config{Duration: time.Minute, KillEvery: 2700 * time.Millisecond, Replicas: 3}}))
}

// cluster is a chat of three replicas, in fake time.
type cluster struct {
	*understudytest.Cluster
	t *testing.T
}

func play(t *testing.T, f func(*testing.T, cluster)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f(t, cluster{understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			c := newChat()
			chatpb.RegisterChatServer(s, c)
			return c
		}), t})
	})
}

// renew kills the primary, and starts it again: so after three times nobody is there who was there
// at first.
func (c cluster) renew() {
	c.t.Helper()
	i := c.Primary()
	c.Kill(i)
	c.Primary()
	c.Start(i)
	c.AwaitInSync(3)
}

func (c cluster) client(host string) chatpb.ChatClient { return chatpb.NewChatClient(c.Dial(host)) }

// person is who talks in a test.
type person struct {
	t      *testing.T
	stream grpc.BidiStreamingClient[chatpb.TalkRequest, chatpb.Line]
}

func (c cluster) comes(name string) person {
	c.t.Helper()
	stream, err := c.client(name).Talk(c.t.Context())
	if err == nil {
		err = stream.Send(&chatpb.TalkRequest{Room: "lobby", Name: name})
	}
	if err != nil {
		c.t.Fatal(err)
	}
	return person{c.t, stream}
}

func (p person) says(text string) {
	p.t.Helper()
	if err := p.stream.Send(&chatpb.TalkRequest{Text: text}); err != nil {
		p.t.Fatal(err)
	}
}

func (p person) hears(want string) {
	p.t.Helper()
	line, err := p.stream.Recv()
	if got := strings.TrimPrefix(line.GetName()+": "+line.GetText(), ": "); err != nil || got != want {
		p.t.Fatalf("heard %q, %v, want %q", got, err, want)
	}
}

func TestGuestsStayWhenReplicasDieAndJoin(t *testing.T) {
	play(t, func(t *testing.T, c cluster) {
		ada := c.comes("ada")
		ada.hears("ada comes")
		ben := c.comes("ben")
		ada.hears("ben comes")
		ben.hears("ben comes")
		for i := range 4 {
			ada.says(fmt.Sprint(i))
			c.renew()
			ben.hears(fmt.Sprint("ada: ", i))
			ada.hears(fmt.Sprint("ada: ", i))
		}
		if err := ben.stream.CloseSend(); err != nil {
			t.Fatal(err)
		}
		ada.hears("ben leaves")
		ben.hears("ben leaves")
		if _, err := ben.stream.Recv(); !errors.Is(err, io.EOF) {
			t.Errorf("ben has left, and hears %v", err)
		}
	})
}

// A guest who reads nothing for a while holds up nobody, and has missed nothing, whoever dies and
// joins meanwhile.
func TestSlowGuestHearsAllInTheEnd(t *testing.T) {
	play(t, func(t *testing.T, c cluster) {
		slow := c.comes("slow")
		slow.hears("slow comes")
		ada := c.comes("ada")
		ada.hears("ada comes")
		long := strings.Repeat("x", 1000)
		for i := range 200 { // three windows
			ada.says(fmt.Sprint(i, long))
			ada.hears(fmt.Sprint("ada: ", i, long))
			if i%50 == 49 {
				c.renew()
			}
		}
		slow.hears("ada comes")
		for i := range 200 {
			slow.hears(fmt.Sprint("ada: ", i, long))
		}
	})
}

func TestGuestWhoNeverReadsIsShownOut(t *testing.T) {
	play(t, func(t *testing.T, c cluster) {
		slow := c.comes("slow")
		slow.hears("slow comes")
		ada := c.comes("ada")
		ada.hears("ada comes")
		for range mostUnheard + 5000 { // the window's, besides
			ada.says("")
			ada.hears("ada: ")
		}
		var err error
		heard := 0
		for ; err == nil; heard++ {
			_, err = slow.stream.Recv()
		}
		if status.Code(err) != codes.ResourceExhausted || heard > 5000 {
			t.Errorf("it has heard %d lines, and is told %v", heard, err)
		}
		ada.hears("slow is gone")
	})
}

func TestHistoryGoesOnWhenThePrimaryDies(t *testing.T) {
	play(t, func(t *testing.T, c cluster) {
		ada := c.comes("ada")
		ada.hears("ada comes")
		long := strings.Repeat("x", 1000)
		for range 300 {
			ada.says(long)
			ada.hears("ada: " + long)
		}
		history, err := c.client("reader").History(t.Context(), &chatpb.HistoryRequest{Room: "lobby"})
		if err != nil {
			t.Fatal(err)
		}
		for n := uint64(1); n <= 301; n++ {
			line, err := history.Recv()
			if err != nil || line.Number != n {
				t.Fatalf("line %d is %d, %v", n, line.GetNumber(), err)
			}
			if n == 10 {
				c.Kill(c.Primary())
			}
		}
		if _, err := history.Recv(); !errors.Is(err, io.EOF) {
			t.Errorf("after the last line comes %v", err)
		}
	})
}

func TestAttachmentIsWholeWhenReplicasDieAndJoin(t *testing.T) {
	play(t, func(t *testing.T, c cluster) {
		file := bytes.Repeat([]byte("0123456789"), 10_000)
		pieces := 0
		got, err := attach(t.Context(), c.client("ada"), readerFunc(func(b []byte) (int, error) {
			if pieces++; pieces%3 == 0 {
				c.renew()
			}
			at := min((pieces-1)*len(b), len(file))
			n := copy(b, file[at:])
			if n == 0 {
				return 0, io.EOF
			}
			return n, nil
		}))
		if err != nil || got.Size != uint64(len(file)) || got.Crc32 != crc32.ChecksumIEEE(file) {
			t.Errorf("it has got %v, %v", got, err)
		}
	})
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(b []byte) (int, error) { return f(b) }
