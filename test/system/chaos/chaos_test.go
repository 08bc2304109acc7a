//go:build linux

package chaos

import (
	"errors"
	"flag"
	"net"
	"os"
	"runtime"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-rpc/understudy"
)

var dir = flag.String("chaos.dir", "", "directory with the binaries built by the parent test process")

// checkNamespaces is CheckNamespaces, but fails the test on a machine that is meant to have them.
func checkNamespaces(t *testing.T) error {
	t.Helper()
	err := CheckNamespaces()
	if err != nil && os.Getenv("UNDERSTUDY_REQUIRE_NAMESPACES") != "" {
		t.Fatal(err)
	}
	return err
}

// inside reports whether the test runs in private namespaces. If not, it first reruns the test
// there.
func inside(t *testing.T, args ...string) bool {
	t.Helper()
	if Inside() {
		return true
	}
	if err := checkNamespaces(t); err != nil {
		t.Skip(err)
	}
	if err := Enter(append([]string{"-test.run=^" + t.Name() + "$", "-test.v"}, args...), os.Stdout); err != nil {
		t.Error(err)
	}
	return false
}

// A short version of make chaos. It runs in network namespaces, if available, and over TCP relays.
func TestShortChaosRun(t *testing.T) {
	c := Config{
		Seed: 11, Duration: 4 * time.Second, Bin: *dir, Dir: *dir, Out: t.Output(), // seed 11: two groups, then one
		Levels: []understudy.Level{understudy.Reflected, understudy.Stable},
	}
	if !Inside() {
		c.Bin = t.TempDir()
		if err := Build(c.Bin, false, ""); err != nil {
			t.Fatal(err)
		}
		if err := checkNamespaces(t); err == nil {
			inside(t, "-chaos.dir="+c.Bin)
			c.Duration = 2 * time.Second
			c.Levels = c.Levels[1:]
			c.Groups = 1
		} else {
			t.Log(err)
		}
		c.Relays, c.Dir = true, t.TempDir()
	}
	report, err := Run(t.Context(), c)
	report.Write(t.Output())
	if err != nil {
		t.Error(err)
	}
}

// Dropping one direction silently affects both new and open connections, but not the reverse
// direction. The data arrives after healing. Both ends observe a reset.
func TestNamespaceNetworkDropsAndResets(t *testing.T) {
	if !inside(t) {
		return
	}
	l, err := newNamespaceNet("p", "q")
	if err != nil {
		t.Fatal(err)
	}
	var listener net.Listener
	on(t, "p", func() { listener, err = net.Listen("tcp", l.addr("p")+":1") })
	if err != nil {
		t.Fatal(err)
	}
	dial := func() (conn net.Conn, err error) {
		on(t, "q", func() { conn, err = net.DialTimeout("tcp", listener.Addr().String(), dialTimeout) })
		return conn, err
	}
	near, err := dial()
	if err != nil {
		t.Fatal(err)
	}
	far, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	arrives := func(from, to net.Conn, within time.Duration) bool {
		t.Helper()
		if _, err := from.Write([]byte{1}); err != nil {
			t.Fatal(err)
		}
		return read(t, to, within)
	}
	if !arrives(near, far, time.Second) || !arrives(far, near, time.Second) {
		t.Fatal("no data arrives on a healthy network")
	}
	if err := l.drop([]pair{{"p", "q"}}); err != nil {
		t.Fatal(err)
	}
	if !arrives(near, far, time.Second) {
		t.Error("dropping p->q also dropped q->p")
	}
	if arrives(far, near, 300*time.Millisecond) {
		t.Error("data arrived although p->q is dropped")
	}
	if conn, err := dial(); err == nil {
		t.Error("dial succeeded although p->q is dropped")
		conn.Close()
	} else if nerr := net.Error(nil); !errors.As(err, &nerr) || !nerr.Timeout() {
		t.Errorf("dial = %v, want a timeout", err)
	}
	if err := l.heal(); err != nil {
		t.Fatal(err)
	}
	if !read(t, near, 10*time.Second) {
		t.Error("pending data did not arrive after healing")
	}
	if err := l.reset("p", "q"); err != nil {
		t.Fatal(err)
	}
	for _, end := range []net.Conn{near, far} {
		_ = end.SetReadDeadline(time.Now().Add(time.Second))
		if _, err := end.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) &&
			!errors.Is(err, syscall.ECONNABORTED) {
			t.Errorf("Read = %v, want a connection reset", err)
		}
	}
}

// dialTimeout is long enough to retransmit a lost SYN.
const dialTimeout = 3 * time.Second

// read reports whether a byte arrives in time.
func read(t *testing.T, conn net.Conn, within time.Duration) bool {
	t.Helper()
	if err := conn.SetReadDeadline(time.Now().Add(within)); err != nil {
		t.Fatal(err)
	}
	_, err := conn.Read(make([]byte, 1))
	if err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatal(err)
	}
	return err == nil
}

// on runs f in the host's network namespace.
func on(t *testing.T, host string, f func()) {
	t.Helper()
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so the thread exits with the goroutine
		ns, err := os.Open("/run/netns/" + host)
		if err == nil {
			err = unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET)
			ns.Close()
		}
		if err == nil {
			f()
		}
		done <- err
	}()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
}
