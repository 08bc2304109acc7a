//go:build linux && (amd64 || arm64)

package server_test

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

const (
	refusedCall = "SERVER_TEST_REFUSED_CALL" // names a key of holderCalls
	holderGone  = "running without the memory holder"
)

// holderCalls has the number and the first argument of two system calls that only the holder needs.
// A sandbox may refuse the first, and Linux before 5.9 lacks the second.
var holderCalls = map[string][2]uint32{
	"clone":       {unix.SYS_CLONE, unix.CLONE_VM | uint32(unix.SIGCHLD)},
	"close_range": {unix.SYS_CLOSE_RANGE, 1},
}

// init makes one of holderCalls fail with ENOSYS in a process that runs Main.
func init() {
	call, ok := holderCalls[os.Getenv(refusedCall)]
	if !ok {
		return
	}

	const (
		load        = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS
		jumpIfEqual = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K

		numberOffset, argumentOffset = 0, 16 // in struct seccomp_data
	)
	filter := []unix.SockFilter{
		{Code: load, K: numberOffset},
		{Code: jumpIfEqual, K: call[0], Jf: 3},
		{Code: load, K: argumentOffset},
		{Code: jumpIfEqual, K: call[1], Jf: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(unix.ENOSYS)},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}

	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		panic(err)
	}
	_, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_TSYNC,
		uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		panic(errno)
	}
}

// A mainProcess runs Main with an etcd that it cannot reach.
type mainProcess struct {
	*exec.Cmd
	t                   *testing.T
	stdin               io.Closer
	monitoring, logFile string
}

func startMainProcess(t *testing.T, refused string, args ...string) *mainProcess {
	t.Helper()
	p := &mainProcess{t: t, monitoring: freeAddr(t), logFile: filepath.Join(t.TempDir(), "log")}
	args = append(args, "-etcd", "127.0.0.1:1", "-listen", "127.0.0.1:0", "-peers", "127.0.0.1:0",
		"-monitoring", p.monitoring)
	p.Cmd = exec.CommandContext(t.Context(), os.Args[0], args...)
	p.Env = append(os.Environ(), runMain+"=1", refusedCall+"="+refused)

	log, err := os.Create(p.logFile)
	check(t, err)
	defer log.Close()
	p.Stderr = log
	p.stdin, err = p.StdinPipe()
	check(t, err)

	check(t, p.Start())
	t.Cleanup(func() { _ = p.Wait() }) // the test may have waited already
	return p
}

func (p *mainProcess) log() string {
	text, err := os.ReadFile(p.logFile)
	check(p.t, err)
	return string(text)
}

func (p *mainProcess) awaitServing() {
	p.t.Helper()
	poll(p.t, func() error { return get(p.monitoring, "/readyz", http.StatusServiceUnavailable, `"pid":`) })
}

func (p *mainProcess) stop() {
	p.t.Helper()
	check(p.t, p.Process.Signal(os.Interrupt))
	if err := p.Wait(); err != nil {
		p.t.Fatalf("after an interrupt: %v\n%s", err, p.log())
	}
}

func TestHolderExitsAfterAGracefulStop(t *testing.T) {
	t.Parallel()
	p := startMainProcess(t, "", "-insecure", "-journal", t.TempDir())
	p.awaitServing()

	// The holder has one file, so it holds neither a port nor the journal's lock.
	holder, err := process.AwaitHolder(t.Context(), p.Process.Pid)
	check(t, err)

	p.stop()
	check(t, process.AwaitExit(t.Context(), holder))
	if log := p.log(); strings.Contains(log, holderGone) {
		t.Errorf("the replica has warned of its holder:\n%s", log)
	}
}

func TestOwnMainHasAHolder(t *testing.T) {
	t.Parallel()
	cmd := ownMain(t, "-insecure", "-in-memory", "-etcd", "127.0.0.1:1", "-listen", "127.0.0.1:0",
		"-peers", "127.0.0.1:0", "-monitoring", "off")
	check(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // the test's context kills it

	_, err := process.AwaitHolder(t.Context(), cmd.Process.Pid)
	check(t, err)
}

func TestHolderExitsAfterAFailedStart(t *testing.T) {
	t.Parallel()

	// The start waits for the password, and then fails for lack of -journal.
	p := startMainProcess(t, "", "-insecure", "-etcd-user", "ada", "-etcd-password-file", "/dev/stdin")
	holder, err := process.AwaitHolder(t.Context(), p.Process.Pid)
	check(t, err)
	check(t, p.stdin.Close())

	if err := p.Wait(); p.ProcessState.ExitCode() != 2 {
		t.Errorf("the start has ended with %v, want code 2:\n%s", err, p.log())
	}
	check(t, process.AwaitExit(t.Context(), holder))
}

func TestDevelopmentModeHasNoHolder(t *testing.T) {
	t.Parallel()
	p := startMainProcess(t, "", "-dev")
	p.awaitServing()

	if holder := process.FindHolder(p.Process.Pid); holder != 0 {
		t.Errorf("process %d is a holder", holder)
	}
	p.stop()
}

func TestRefusedHolderIsLoggedOnce(t *testing.T) {
	t.Parallel()
	for call := range holderCalls {
		t.Run(call, func(t *testing.T) {
			t.Parallel()
			p := startMainProcess(t, call, "-insecure", "-in-memory")
			poll(t, func() error {
				if log := p.log(); !strings.Contains(log, unix.ENOSYS.Error()) {
					return fmt.Errorf("the log lacks the cause:\n%s", log)
				}
				return nil
			})

			p.awaitServing()
			if holder := process.FindHolder(p.Process.Pid); holder != 0 {
				t.Errorf("the holder %d still exists", holder)
			}

			p.stop()
			if log := p.log(); strings.Count(log, holderGone) != 1 {
				t.Errorf("want one warning %q in:\n%s", holderGone, log)
			}
		})
	}
}
