//go:build linux && (amd64 || arm64)

package holder

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	runReplica = "HOLDER_TEST_RUN_REPLICA" // makes the test binary stand in for a replica
	lockedDir  = "HOLDER_TEST_LOCKED_DIR"  // makes the replica call lockFiles
	stateBytes = 64 << 20
	timeout    = time.Minute // only ends a test that has failed
)

func TestMain(m *testing.M) {
	if os.Getenv(runReplica) == "" {
		m.Run()
		return
	}
	if err := serve(); err != nil {
		log.Fatal(err)
	}
}

// serve prints an address, and accepts one connection there. It prints the cause if the holder
// exits, and panics once its standard input is closed.
func serve() error {
	// The holder inherits this socket, and must close its copy.
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	defer lis.Close()

	// A holder with a copy of the memory would lack the state, which is created after it.
	Start(func(err error) { fmt.Println(err) })
	state := bytes.Repeat([]byte{1}, stateBytes)
	defer runtime.KeepAlive(state)

	if dir := os.Getenv(lockedDir); dir != "" {
		if err := lockFiles(dir); err != nil {
			return err
		}
	}

	fmt.Println(lis.Addr())
	conn, err := lis.Accept()
	if err != nil {
		return err
	}
	defer runtime.KeepAlive(conn)
	fmt.Println("connected")

	if _, err := io.Copy(io.Discard, os.Stdin); err != nil {
		return err
	}
	go panic("a bug") // in a goroutine without deferred calls, which would close the sockets
	select {}
}

// lockFiles locks two files in dir until the process ends. It maps one into memory, as bbolt does.
func lockFiles(dir string) error {
	if _, err := lock(filepath.Join(dir, "plain")); err != nil {
		return err
	}

	fd, err := lock(filepath.Join(dir, "mapped"))
	if err != nil {
		return err
	}
	_, err = syscall.Mmap(fd, 0, os.Getpagesize(), syscall.PROT_READ, syscall.MAP_SHARED)
	return err
}

// lock opens or creates a file, and locks it. It returns EWOULDBLOCK if the file is locked already.
func lock(path string) (fd int, _ error) {
	fd, err := syscall.Open(path, syscall.O_RDWR|syscall.O_CREAT|syscall.O_CLOEXEC, 0o600)
	if err != nil {
		return 0, err
	}

	if err := syscall.Flock(fd, syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		return 0, errors.Join(err, syscall.Close(fd))
	}
	return fd, nil
}

// A replica is a process that runs serve.
type replica struct {
	t      *testing.T
	cmd    *exec.Cmd
	stdin  io.Closer
	stdout *bufio.Reader
	conn   net.Conn
	holder int
}

// startReplica returns once the replica has a connection, and its holder has only one file.
func startReplica(t *testing.T, attributes syscall.SysProcAttr) *replica {
	t.Helper()
	return startBinary(t, "/proc/self/exe", attributes) // another user cannot reach os.Args[0]
}

// startBinary is like startReplica, but runs the test binary at path.
func startBinary(t *testing.T, path string, attributes syscall.SysProcAttr) *replica {
	t.Helper()
	r := &replica{t: t, cmd: exec.Command(path)}
	r.cmd.Env = append(os.Environ(), runReplica+"=1")
	r.cmd.SysProcAttr = &attributes

	var err error
	r.stdin, err = r.cmd.StdinPipe()
	check(t, err)
	stdout, err := r.cmd.StdoutPipe()
	check(t, err)
	r.stdout = bufio.NewReader(stdout)

	err = r.cmd.Start()
	if err != nil && attributes.Cloneflags != 0 {
		t.Skipf("cannot create namespaces: %v", err)
	}
	check(t, err)
	t.Cleanup(func() {
		_ = r.cmd.Process.Kill() // both fail if the test has ended the process
		_ = r.cmd.Wait()
	})

	r.conn, err = net.Dial("tcp", r.readLine())
	check(t, err)
	t.Cleanup(func() { r.conn.Close() })
	r.readLine()

	r.holder, err = process.AwaitHolder(t.Context(), r.cmd.Process.Pid)
	check(t, err)
	return r
}

func (r *replica) readLine() string {
	r.t.Helper()
	line, err := r.stdout.ReadString('\n')
	check(r.t, err)
	return strings.TrimSpace(line)
}

// stopHolder suspends the holder, so that it cannot exit.
func (r *replica) stopHolder() {
	r.t.Helper()
	check(r.t, syscall.Kill(r.holder, syscall.SIGSTOP))
	r.t.Cleanup(func() {
		if process.IsRunning(r.holder) {
			_ = syscall.Kill(r.holder, syscall.SIGCONT) // it may exit meanwhile
		}
	})

	check(r.t, process.Poll(r.t.Context(), timeout, func() error {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", r.holder))
		if err == nil && !bytes.Contains(status, []byte("T (stopped)")) {
			return errors.New("the holder has not stopped")
		}
		return err
	}))
}

func (r *replica) wantHolderHasState() {
	r.t.Helper()
	statm, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", r.holder))
	check(r.t, err)

	var size, resident int
	_, err = fmt.Sscan(string(statm), &size, &resident)
	check(r.t, err)
	if got := resident * os.Getpagesize(); got < stateBytes {
		r.t.Errorf("the holder has %d bytes, want the replica's %d", got, stateBytes)
	}
}

// wantSocketsClosed waits for the end of the connection, and listens at the replica's port.
func (r *replica) wantSocketsClosed() {
	r.t.Helper()
	check(r.t, r.conn.SetDeadline(time.Now().Add(timeout)))
	if _, err := r.conn.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		r.t.Fatalf("read from the dead replica: %v, want EOF", err)
	}

	_ = r.cmd.Wait() // it has crashed
	lis, err := net.Listen("tcp", r.conn.RemoteAddr().String())
	check(r.t, err)
	check(r.t, lis.Close())
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestSocketsCloseBeforeTheMemoryIsFreed(t *testing.T) {
	kill := func(r *replica) error { return r.cmd.Process.Kill() }

	// If the tests do not run as root, every case is unprivileged.
	var unprivileged syscall.SysProcAttr
	if os.Getuid() == 0 {
		const nobody = 65534
		unprivileged.Credential = &syscall.Credential{Uid: nobody, Gid: nobody}
	}

	for _, c := range []struct {
		name       string
		attributes syscall.SysProcAttr
		crash      func(*replica) error
	}{
		{name: "kill", crash: kill},
		{name: "panic", crash: func(r *replica) error { return r.stdin.Close() }},
		{name: "unprivileged", attributes: unprivileged, crash: kill},
		{name: "kill of the process group", attributes: syscall.SysProcAttr{Setpgid: true},
			crash: func(r *replica) error { return syscall.Kill(-r.cmd.Process.Pid, syscall.SIGKILL) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := startReplica(t, c.attributes)
			r.stopHolder()

			check(t, c.crash(r))
			r.wantSocketsClosed()
			r.wantHolderHasState()

			check(t, syscall.Kill(r.holder, syscall.SIGCONT))
			check(t, process.AwaitExit(t.Context(), r.holder))
		})
	}
}

// The holder closes every file, but a mapping keeps its file open for as long as the memory exists.
func TestOnlyMappedFilesWaitForTheHolder(t *testing.T) {
	dir := t.TempDir()
	t.Setenv(lockedDir, dir)
	tryLock := func(name string) error {
		fd, err := lock(filepath.Join(dir, name))
		if err != nil {
			return err
		}
		return syscall.Close(fd)
	}

	code, err := os.ReadFile("/proc/self/exe")
	check(t, err)
	binary := filepath.Join(dir, "replica")
	check(t, os.WriteFile(binary, code, 0o700))

	r := startBinary(t, binary, syscall.SysProcAttr{})
	r.stopHolder()
	check(t, r.cmd.Process.Kill())
	r.wantSocketsClosed()

	check(t, tryLock("plain"))
	if err := tryLock("mapped"); !errors.Is(err, syscall.EWOULDBLOCK) {
		t.Errorf("a lock of the mapped file returned %v, want EWOULDBLOCK", err)
	}
	if err := os.WriteFile(binary, code, 0o700); !errors.Is(err, syscall.ETXTBSY) {
		t.Errorf("a write to the binary returned %v, want ETXTBSY", err)
	}

	// An upgrade may rename another file over the binary. The link keeps the busy one reachable.
	previous := binary + ".previous"
	next := binary + ".next"
	check(t, os.Link(binary, previous))
	check(t, os.WriteFile(next, code, 0o700))
	check(t, os.Rename(next, binary))

	check(t, syscall.Kill(r.holder, syscall.SIGCONT))
	check(t, process.AwaitExit(t.Context(), r.holder))
	check(t, tryLock("mapped"))
	check(t, os.WriteFile(previous, code, 0o700))
}

// When PID 1 dies, Linux closes its files, and then kills the rest of its namespace.
func TestHolderOfPID1EndsWithIt(t *testing.T) {
	r := startReplica(t, syscall.SysProcAttr{
		Cloneflags:  syscall.CLONE_NEWUSER | syscall.CLONE_NEWPID,
		UidMappings: []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}},
		GidMappings: []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}},
	})
	r.stopHolder()
	r.wantHolderHasState()

	check(t, r.cmd.Process.Kill())
	r.wantSocketsClosed()
	check(t, process.AwaitExit(t.Context(), r.holder))
}

// A supervisor may send a signal to every process of a service. Go's handler must not run in the
// holder.
func TestHolderBlocksEverySignal(t *testing.T) {
	r := startReplica(t, syscall.SysProcAttr{})
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", r.holder))
	check(t, err)

	const allButKillAndStop = "SigBlk:\tfffffffffffbfeff"
	if !bytes.Contains(status, []byte(allButKillAndStop)) {
		t.Errorf("the holder's status lacks %q:\n%s", allButKillAndStop, status)
	}
}

func TestKilledHolderIsReapedAndReported(t *testing.T) {
	r := startReplica(t, syscall.SysProcAttr{})
	check(t, syscall.Kill(r.holder, syscall.SIGKILL))

	if cause := r.readLine(); !strings.Contains(cause, "killed") {
		t.Errorf("the replica has reported %q, want the signal", cause)
	}
	if err := syscall.Kill(r.holder, 0); !errors.Is(err, syscall.ESRCH) {
		t.Errorf("a signal to the holder returned %v, want ESRCH", err)
	}
}
