package netfault

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"testing"
	"time"
)

// connect returns both ends of a connection that is routed over link, and the router.
func connect(t *testing.T, link *Link) (client, server net.Conn, router *Proxy) {
	t.Helper()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer lis.Close()
	if router, err = NewRouter(func(string) *Link { return link }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(router.Close)
	if client, err = Via(router.Addr())(t.Context(), lis.Addr().String()); err != nil {
		t.Fatal(err)
	}
	fmt.Fprint(client, "hello")
	if server, err = lis.Accept(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close(); server.Close() })
	wantData(t, server, "hello")
	return client, server, router
}

func wantData(t *testing.T, conn net.Conn, want string) {
	t.Helper()
	_ = conn.SetReadDeadline(time.Now().Add(time.Minute))
	got := make([]byte, len(want))
	if _, err := io.ReadFull(conn, got); err != nil || string(got) != want {
		t.Fatalf("read %q, %v; want %q", got, err, want)
	}
}

func wantTimeout(t *testing.T, conn net.Conn) {
	t.Helper()
	_ = conn.SetReadDeadline(time.Now().Add(20 * time.Millisecond))
	if n, err := conn.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("read %d bytes, %v; want a timeout", n, err)
	}
}

func TestStallHoldsOneDirectionUntilResume(t *testing.T) {
	t.Parallel()
	var link Link
	client, server, _ := connect(t, &link)
	link.StallReplies()
	fmt.Fprint(server, "reply")
	fmt.Fprint(client, "request")
	wantData(t, server, "request")
	wantTimeout(t, client)
	link.Resume()
	wantData(t, client, "reply")
}

func TestHalfOpenHidesDataAndClose(t *testing.T) {
	t.Parallel()
	var link Link
	client, server, _ := connect(t, &link)
	link.HalfOpen()
	fmt.Fprint(client, "request")
	client.Close()
	wantTimeout(t, server)
}

func TestStalledConnectionCanBeClosed(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*Link, *Proxy){
		"Partition": func(l *Link, _ *Proxy) { l.Partition() },
		"Reset":     func(l *Link, _ *Proxy) { l.Reset() },
		"Close":     func(_ *Link, p *Proxy) { p.Close() },
	} {
		var link Link
		client, server, router := connect(t, &link)
		link.Stall()
		fmt.Fprint(client, "request")
		end(&link, router)
		for _, conn := range []net.Conn{server, client} {
			if got, err := io.ReadAll(conn); len(got) > 0 || errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("%s: read %q, %v; want a closed connection", name, got, err)
			}
		}
	}
}
