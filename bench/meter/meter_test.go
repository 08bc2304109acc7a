package meter

import (
	"fmt"
	"io"
	"net"
	"testing"
	"time"
)

func TestProxyDelaysAndCountsEachDirectionOnce(t *testing.T) {
	t.Parallel()
	const d = 10 * time.Millisecond
	target, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer target.Close()
	go func() {
		conn, err := target.Accept()
		if err != nil {
			return
		}
		defer conn.Close()
		_, _ = io.Copy(conn, conn)
	}()
	m := New(d)
	r, err := m.StartProxy(target.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	conn, err := net.Dial("tcp", r.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	started := time.Now()
	if _, err := conn.Write([]byte("hello")); err != nil {
		t.Fatal(err)
	}
	got := make([]byte, 5)
	if _, err := io.ReadFull(conn, got); err != nil || string(got) != "hello" {
		t.Errorf("read %q, %v; want hello", got, err)
	}
	if took := time.Since(started); took < 2*d || took > 10*d {
		t.Errorf("round trip took %v, want 20ms to 100ms", took)
	}
	if f := m.flows().Peers; f.In != 5 || f.Out != 5 {
		t.Errorf("traffic = %+v, want 5 bytes each way", f)
	}
}

// This test is not parallel, because ReadUsage would count other tests' allocations.
func TestReadUsage(t *testing.T) {
	m := New(0)
	before, err := ReadUsage(m)
	if err != nil {
		t.Fatal(err)
	}
	for deadline := time.Now().Add(30 * time.Millisecond); time.Now().Before(deadline); {
		sink = make([]byte, 1<<10)
	}
	now, err := ReadUsage(m)
	if u := now.Since(before); err != nil || u.CPU() <= 0 || u.Allocs == 0 || u.AllocBytes < 1<<10*u.Allocs/2 {
		t.Errorf("usage = %+v, %v; want it to reflect the allocation loop", u, err)
	}
}

var sink []byte

// A process counts its own side of each connection.
func TestMeterCountsTraffic(t *testing.T) {
	t.Parallel()
	servers := New(0)
	clients := New(0)
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	metered := servers.Listen(lis)
	defer metered.Close()
	go func() {
		conn, err := metered.Accept()
		if err != nil {
			return
		}
		defer conn.Close()
		var b [5]byte
		_, _ = io.ReadFull(conn, b[:])
		fmt.Fprint(conn, "welcome")
	}()
	conn, err := clients.Dial(t.Context(), lis.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprint(conn, "hello")
	if b, err := io.ReadAll(conn); string(b) != "welcome" || err != nil {
		t.Errorf("read %q, %v; want welcome", b, err)
	}
	got := clients.flows().Dialled[lis.Addr().String()]
	if got.In != 7 || got.Out != 5 || got.Writes != 1 || got.Reads == 0 {
		t.Errorf("client traffic = %+v, want 7 bytes in and 5 out", got)
	}
	if s := servers.flows().Accepted; s.In != 5 || s.Out != 7 || s.Writes != 1 {
		t.Errorf("server traffic = %+v, want 5 bytes in and 7 out", s)
	}
	if s := servers.flows().Peers; s != (Traffic{}) {
		t.Errorf("peer traffic = %+v, want none", s)
	}
}
