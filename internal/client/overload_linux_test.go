package client

import (
	"io"
	"net"
	"testing"

	"github.com/understudy-rpc/understudy/internal/traffic"
)

// In a busy process, a timeout can fire before the link has received the end of its stream.
func TestClosedConnectionGetsNoReplacement(t *testing.T) {
	t.Parallel()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer lis.Close()

	conn, err := net.Dial("tcp", lis.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	accepted, err := lis.Accept()
	if err != nil {
		t.Fatal(err)
	}

	_, l := newOpenClient(t)
	meter := new(traffic.Meter)
	meter.SetSocket(conn)
	l.SetConn(conn, meter)
	wantReplacement := func(situation string, want bool) {
		t.Helper()
		got := false
		l.client.reconnect = func(string) { got = true }
		l.Reconnect("test")
		if got != want {
			t.Errorf("%s: requested a replacement: got %v, want %v", situation, got, want)
		}
	}
	wantReplacement("the connection is open", true)

	_ = accepted.Close()
	_, _ = io.ReadAll(conn) // returns once the close has arrived
	wantReplacement("the replica has closed it", false)

	_ = conn.Close()
	wantReplacement("gRPC has closed it too", false)

	l.End(StreamEnd{})
	wantReplacement("the stream has ended, so another connection may be in use", true)
}
