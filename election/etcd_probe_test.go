package election

import (
	"context"
	"net"
	"testing"
	"time"
)

// In an outage the write fails too. That must not be reported as a store that refuses writes.
func TestProbeHasNoVerdictWhileEtcdIsSilent(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	conn, _ := connect(t, silent.Addr().String(), "")

	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if ok, refusal := conn.Open("g", Config{}).(*election).ProbeWrite(ctx); ok || refusal != nil {
		t.Errorf("ProbeWrite = %t, %v; want no verdict", ok, refusal)
	}
}
