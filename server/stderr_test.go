//go:build unix

package server_test

import (
	"context"
	"net"
	"net/http"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"
)

// mainWithStderr returns the command that runs server.Main, and kills it after a minute.
func mainWithStderr(t *testing.T, stderr *os.File, args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)

	cmd := exec.CommandContext(ctx, os.Args[0], args...)
	cmd.Env = append(os.Environ(), runMain+"=1", "UNDERSTUDY_LOG_LEVEL=debug", "GOMEMLIMIT=1GiB")
	cmd.Stderr = stderr
	return cmd
}

func TestReplicaOutlivesTheReaderOfItsLog(t *testing.T) {
	t.Parallel()
	r, w, err := os.Pipe()
	check(t, err)
	defer w.Close()
	check(t, r.Close())

	monitoring := freeAddr(t)
	cmd := mainWithStderr(t, w, "-dev", "-listen", freeAddr(t), "-monitoring", monitoring)
	check(t, cmd.Start())
	poll(t, func() error { return get(monitoring, "/readyz", http.StatusOK, "") })

	check(t, cmd.Process.Signal(os.Interrupt))
	check(t, cmd.Wait())
}

// If understudyctl dev is killed, only the end of its pipes tells its replicas to free their ports.
func TestReplicaOfADevelopmentGroupEndsWithTheReaderOfItsLog(t *testing.T) {
	t.Parallel()
	r, w, err := os.Pipe()
	check(t, err)
	defer w.Close()
	check(t, r.Close())

	cmd := mainWithStderr(t, w, "-dev", "-etcd", "127.0.0.1:1", "-listen", freeAddr(t), "-peers", freeAddr(t),
		"-monitoring", freeAddr(t))
	err = cmd.Run()
	if status, ok := cmd.ProcessState.Sys().(syscall.WaitStatus); !ok || status.Signal() != syscall.SIGPIPE {
		t.Errorf("the process has ended with %v, want SIGPIPE", err)
	}
}

// A supervisor restarts a replica only once it has exited.
func TestFailedReplicaExitsAlthoughItsLogIsStalled(t *testing.T) {
	t.Parallel()
	r, w, err := os.Pipe()
	check(t, err)
	defer r.Close()
	defer w.Close()

	// No pipe has room for this. Once its first byte can be read, the write blocks all others.
	go func() { _, _ = w.Write(make([]byte, 4<<20)) }() // fails when the test closes the pipe
	_, err = r.Read(make([]byte, 1))
	check(t, err)

	taken, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	defer taken.Close()

	cmd := mainWithStderr(t, w, "-etcd", "127.0.0.1:1", "-insecure", "-in-memory", "-listen", taken.Addr().String())
	if err := cmd.Run(); cmd.ProcessState.ExitCode() != 1 {
		t.Errorf("the process has ended with %v, want exit code 1", err)
	}
}
