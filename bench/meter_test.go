package main

import (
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
	m := newMeter(d)
	r, err := m.startProxy(target.Addr().String())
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
