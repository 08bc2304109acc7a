package simnet

import (
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"
)

// connect returns both ends of a new connection from host a to host b.
func connect(t *testing.T, n *Network) (near, far io.ReadWriteCloser) {
	t.Helper()
	lis, err := n.Listen("b")
	if err != nil {
		t.Fatal(err)
	}
	near, err = n.Dialer("a")(context.Background(), lis.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	if far, err = lis.Accept(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = near.Close()
		_ = far.Close()
		_ = lis.Close()
	})
	return near, far
}

// timeRead reads one byte and returns how long that took.
func timeRead(t *testing.T, from io.Reader, want byte) time.Duration {
	t.Helper()
	began := time.Now()
	var b [1]byte
	if _, err := io.ReadFull(from, b[:]); err != nil || b[0] != want {
		t.Fatalf("read %q, %v; want %q", b, err, want)
	}
	return time.Since(began)
}

func write(t *testing.T, to io.Writer, b byte) {
	t.Helper()
	if _, err := to.Write([]byte{b}); err != nil {
		t.Fatal(err)
	}
}

var linkAB = Link{"a", "b"}

// Data to or from a paused host arrives in order after Resume.
func TestPauseDelaysDataUntilResume(t *testing.T) {
	for _, host := range []string{"a", "b"} {
		synctest.Test(t, func(t *testing.T) {
			n := New()
			near, far := connect(t, n)
			write(t, near, '1')
			n.Pause(host)
			write(t, near, '2')
			time.AfterFunc(time.Second, func() { n.Resume(host) })
			if took, want := timeRead(t, far, '1'), time.Second+latency(linkAB); took != want {
				t.Errorf("first byte arrived after %v, want %v", took, want)
			}
			if took := timeRead(t, far, '2'); took != 0 {
				t.Errorf("second byte arrived %v after the first, want 0", took)
			}
		})
	}
}

// A later write does not overtake one that Slow has delayed.
func TestSlowLinkPreservesWriteOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := New()
		near, far := connect(t, n)
		n.Slow(linkAB, time.Second)
		write(t, near, '1')
		n.Slow(linkAB, 0)
		write(t, near, '2')
		if took, want := timeRead(t, far, '1'), time.Second+latency(linkAB); took != want {
			t.Errorf("first byte arrived after %v, want %v", took, want)
		}
		if took := timeRead(t, far, '2'); took != 0 {
			t.Errorf("second byte arrived %v after the first, want 0", took)
		}
	})
}

// Reset closes both ends and drops the data in flight.
func TestResetDropsDataInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := New()
		near, far := connect(t, n)
		write(t, near, '1')
		n.Reset("b", "a")
		for _, end := range []io.Reader{near, far} {
			if k, err := end.Read(make([]byte, 1)); err == nil {
				t.Errorf("read %d bytes after Reset, want an error", k)
			}
		}
	})
}

// A half-open connection delivers neither data nor EOF. New connections work normally.
func TestHalfOpenConnectionDeliversNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := New()
		near, far := connect(t, n)
		write(t, near, '1')
		timeRead(t, far, '1')
		n.HalfOpen("b", "a")
		write(t, near, '2')
		_ = near.Close()
		done := make(chan struct{})
		go func() {
			_, _ = far.Read(make([]byte, 1))
			close(done)
		}()
		select {
		case <-done:
			t.Error("Read returned on a half-open connection")
		case <-time.After(time.Hour):
		}
		_ = far.Close()
		<-done
		near, far = connect(t, n)
		write(t, near, '3')
		timeRead(t, far, '3')
	})
}

// Two connections share a link, so a short transfer does not wait for a long one. EOF follows the
// data.
func TestConnectionsShareTheBandwidth(t *testing.T) {
	for _, limited := range []Link{linkAB, {From: "a"}, {To: "b"}} {
		synctest.Test(t, func(t *testing.T) {
			n := New()
			n.SetBandwidth(limited, 8*Mbit)
			send := func(size int) io.Reader {
				near, far := connect(t, n)
				if _, err := near.Write(make([]byte, size)); err != nil {
					t.Fatal(err)
				}
				_ = near.Close()
				return far
			}
			began := time.Now()
			expect := func(from io.Reader, size int, after time.Duration) {
				got, err := io.ReadAll(from)
				took := time.Since(began).Round(10 * time.Millisecond)
				if err != nil || len(got) != size || took != after {
					t.Errorf("read %d bytes, %v after %v; want %d after %v", len(got), err, took, size, after)
				}
			}

			long := send(900_000)
			short := send(100_000)
			expect(short, 100_000, 200*time.Millisecond)
			expect(long, 900_000, time.Second)
			if got := n.Bytes(linkAB); got != 1_000_000 {
				t.Errorf("Bytes() = %d, want 1000000", got)
			}
		})
	}
}

func TestRemovingTheBandwidthLimitPreservesWriteOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := New()
		near, far := connect(t, n)
		n.SetBandwidth(linkAB, 8)
		write(t, near, '1')
		n.SetBandwidth(linkAB, 0)
		write(t, near, '2')
		timeRead(t, far, '1')
		if took := timeRead(t, far, '2'); took != 0 {
			t.Errorf("second byte arrived %v after the first, want 0", took)
		}
	})
}
