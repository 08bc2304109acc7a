package netfault

import (
	"bytes"
	"errors"
	"io"
	"net"
	"testing"
	"time"
)

// pair returns both ends of a TCP connection, each delayed by d.
func pair(t *testing.T, d time.Duration) (server, client net.Conn) {
	t.Helper()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer lis.Close()
	dialled, err := net.Dial("tcp", lis.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	accepted, err := lis.Accept()
	if err != nil {
		t.Fatal(err)
	}
	server, client = Delay(accepted, d), Delay(dialled, d)
	t.Cleanup(func() {
		server.Close()
		client.Close()
		for _, c := range []net.Conn{server, client} {
			if c, ok := c.(*delayed); ok {
				<-c.closed
			}
		}
	})
	return server, client
}

// Pipelined round trips take two delays in total and preserve byte order.
func TestDelay(t *testing.T) {
	t.Parallel()
	const d = 20 * time.Millisecond
	server, client := pair(t, d)
	go func() {
		var b [1]byte
		for {
			if _, err := server.Read(b[:]); err != nil {
				return
			}
			_, _ = server.Write(b[:])
		}
	}()
	sent := []byte("0123456789")
	begun := time.Now()
	for i := range sent {
		if n, err := client.Write(sent[i : i+1]); n != 1 || err != nil {
			t.Fatal(n, err)
		}
	}
	if took := time.Since(begun); took > d {
		t.Errorf("writes blocked for %v, want them to return immediately", took)
	}
	got := make([]byte, len(sent))
	if _, err := io.ReadFull(client, got); err != nil || !bytes.Equal(got, sent) {
		t.Errorf("read %q, %v; want the bytes sent, in order", got, err)
	}
	if took := time.Since(begun); took < 2*d || took > 6*d { // ten sequential round trips would take twenty delays
		t.Errorf("round trips took %v, want 2 to 6 times the delay of %v", took, d)
	}
}

// Close delivers earlier writes and fails later reads and writes.
func TestDelayedCloseFlushesWrites(t *testing.T) {
	t.Parallel()
	server, client := pair(t, 5*time.Millisecond)
	reading := make(chan error, 1)
	go func() {
		_, err := client.Read(make([]byte, 1))
		reading <- err
	}()
	if _, err := client.Write([]byte("goodbye")); err != nil {
		t.Fatal(err)
	}
	if err := client.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := client.Write([]byte("more")); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Write after Close = %v, want net.ErrClosed", err)
	}
	if got, err := io.ReadAll(server); string(got) != "goodbye" || err != nil {
		t.Errorf("server read %q, %v; want the data written before Close", got, err)
	}
	if err := <-reading; !errors.Is(err, net.ErrClosed) {
		t.Errorf("Read during Close = %v, want net.ErrClosed", err)
	}
}

// Write eventually returns the error of the underlying connection.
func TestDelayedWriteReportsConnectionError(t *testing.T) {
	t.Parallel()
	server, client := pair(t, time.Millisecond)
	server.Close()
	for deadline := time.Now().Add(5 * time.Second); ; {
		if _, err := client.Write([]byte("x")); err != nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatal("writes still succeed 5s after the peer closed")
		}
	}
}
