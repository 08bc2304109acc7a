package traffic

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"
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
	if !hidden.HostAnswers() {
		t.Error("the host does not answer although the hidden socket has reported no loss")
	}
	if new(Meter).HostAnswers() || (*Meter)(nil).HostAnswers() {
		t.Error("the host answers although it has accepted no connection")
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

func dialUnix(t *testing.T) (net.Listener, net.Conn) {
	lis, err := net.Listen("unix", filepath.Join(t.TempDir(), "socket"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = lis.Close() })

	conn, err := net.Dial("unix", lis.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return lis, conn
}

func TestUnixSocketAnswersUntilItIsClosed(t *testing.T) {
	_, conn := dialUnix(t)
	var m Meter
	m.SetSocket(conn)
	if !m.HostAnswers() {
		t.Error("the host does not answer although the kernel has reported no loss")
	}

	_ = conn.Close()
	if m.HostAnswers() {
		t.Error("the host answers although the socket is closed")
	}
}

// TCP_INFO describes only the first subflow of Multipath TCP, so IsClosed must not depend on it. A
// Unix socket has none.
func TestIsClosedNeedsNoTCPInfo(t *testing.T) {
	lis, conn := dialUnix(t)
	var m Meter
	m.SetSocket(conn)

	accepted, err := lis.Accept()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := accepted.Write([]byte("unread")); err != nil {
		t.Fatal(err)
	}
	if m.IsClosed() {
		t.Error("the connection counts as closed although it is open")
	}

	_ = accepted.Close()
	if !m.IsClosed() {
		t.Error("the connection counts as open although the other end has closed it")
	}
}

func TestOneIgnoredProbeOfAFullWindowIsNoLoss(t *testing.T) {
	for name, test := range map[string]struct {
		info unix.TCPInfo
		want bool
	}{
		"the window is full":              {unix.TCPInfo{Notsent_bytes: 1}, true},
		"one window probe is ignored":     {unix.TCPInfo{Notsent_bytes: 1, Probes: 1}, true},
		"two window probes are lost":      {unix.TCPInfo{Notsent_bytes: 1, Probes: 2}, false},
		"a keepalive probe is in flight":  {unix.TCPInfo{Snd_wnd: 1, Probes: 1}, true},
		"a local firewall drops the data": {unix.TCPInfo{Snd_wnd: 1, Notsent_bytes: 1, Probes: 1}, false},
		"the network drops the data":      {unix.TCPInfo{Snd_wnd: 1, Retransmits: 1}, false},
	} {
		test.info.State = unix.BPF_TCP_ESTABLISHED
		if got := showsNoLoss(&test.info); got != test.want {
			t.Errorf("%s: got %v, want %v", name, got, test.want)
		}
	}
}
