package forward

import (
	"net"
	"testing"
	"time"
)

// A lenientConn accepts a deadline after Close, like a connection of wireguard-go's netstack.
type lenientConn struct{ net.Conn }

func (lenientConn) SetWriteDeadline(time.Time) error { return nil }

// fixedListener accepts the same connection every time.
type fixedListener struct {
	net.Listener
	conn net.Conn
}

func (l fixedListener) Accept() (net.Conn, error) { return l.conn, nil }

func TestClosedConnectionIsForgotten(t *testing.T) {
	near, far := net.Pipe()
	defer far.Close()

	var conns Conns
	conn, err := conns.Listener(fixedListener{conn: lenientConn{near}}).Accept()
	if err != nil {
		t.Fatal(err)
	}
	isTracked := func() bool {
		conns.update(nil)
		_, ok := conns.accepted.Load(conn.RemoteAddr().String())
		return ok
	}

	if !isTracked() {
		t.Error("an open connection was forgotten")
	}
	_ = conn.Close()
	if isTracked() {
		t.Error("a closed connection is still tracked")
	}
}
