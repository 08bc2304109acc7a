package traffic

import (
	"errors"
	"net"
	"os"
	"testing"
	"time"
)

// The suite network shows the other half, for which packets must be dropped.
func TestHostAnswersAlthoughItsProcessDoesNot(t *testing.T) {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer lis.Close()

	// Nothing accepts the connection or reads from it.
	conn, err := net.Dial("tcp", lis.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	var m Meter
	m.SetSocket(conn)
	if _, err := conn.Write([]byte("ping")); err != nil {
		t.Fatal(err)
	}
	if !m.HostAnswers() {
		t.Error("the host does not answer although it has accepted the connection")
	}

	var hidden Meter
	hidden.SetSocket(struct{ net.Conn }{conn})
	if hidden.HostAnswers() || new(Meter).HostAnswers() || (*Meter)(nil).HostAnswers() {
		t.Error("the host answers although there is no socket to ask")
	}

	// Closing the listener resets the connection.
	_ = lis.Close()
	_ = conn.SetReadDeadline(time.Now().Add(time.Minute))
	if _, err := conn.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("Read returned %v, want a reset", err)
	}
	if m.HostAnswers() {
		t.Error("the host answers although it has reset the connection")
	}
}
