//go:build linux && (amd64 || arm64)

package holder

import (
	"errors"
	"fmt"
	"math"
	"runtime"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A call is the number of a system call, and its first three arguments.
type call [4]uintptr

// The holder uses these variables while it runs. They are global, because Go may move a stack, and
// would free heap memory that only the holder refers to.
var (
	calls  [6]call
	name   [16]byte // ends with a zero
	buffer byte     // is never written, because the pipe carries no data
)

// clone makes the system call clone with flags, and returns the child's ID or a negated errno. The
// child makes the calls from first on. If one fails, it exits with the errno as its code.
func clone(flags uintptr, first *call) int

// Start starts the holder, which exits by itself when this process ends. Call it at most once.
//
// If Linux refuses the holder, or if the holder exits early, Start calls onGone with the cause,
// once and in another goroutine. The process then works as it would without this package.
func Start(onGone func(error)) {
	pid, err := start()
	go func() {
		if err == nil {
			err = wait(pid)
		}
		onGone(err)
	}()
}

func start() (pid int, _ error) {
	// The write end stays open until this process ends. Programs that it runs must not inherit that
	// end, or they would keep the holder and all the memory alive.
	var pipe [2]int
	if err := unix.Pipe2(pipe[:], unix.O_CLOEXEC); err != nil {
		return 0, fmt.Errorf("create a pipe: %w", err)
	}
	defer unix.Close(pipe[0])

	copy(name[:], "memory-holder")
	calls = [...]call{
		// Do not die with the replica if an operator kills that by its name, or by its process
		// group.
		{unix.SYS_PRCTL, unix.PR_SET_NAME, uintptr(unsafe.Pointer(&name))},
		{unix.SYS_SETSID},

		// Keep only the read end, as file 0. A copy of a socket or of a lock would outlive the
		// replica. A copy of the write end would make the read endless, so the holder must exit if
		// one of these calls fails.
		{unix.SYS_DUP3, uintptr(pipe[0]), 0},
		{unix.SYS_CLOSE_RANGE, 1, math.MaxUint32},

		{unix.SYS_READ, 0, uintptr(unsafe.Pointer(&buffer)), 1},
		{unix.SYS_EXIT, 0},
	}

	// The holder inherits this thread's signal mask. Block every signal, because Go's handler would
	// run in the holder, on the stack of a goroutine that is still running here.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()

	var all, previous unix.Sigset_t
	all.Val[0] = math.MaxUint64
	if err := unix.PthreadSigmask(unix.SIG_SETMASK, &all, &previous); err != nil {
		return 0, fmt.Errorf("block signals: %w", err)
	}

	// SIGCHLD makes the holder an ordinary child. A debugger would otherwise take it for a thread.
	pid = clone(unix.CLONE_VM|uintptr(unix.SIGCHLD), &calls[0])
	_ = unix.PthreadSigmask(unix.SIG_SETMASK, &previous, nil) // the same call has just succeeded
	if pid < 0 {
		return 0, fmt.Errorf("clone: %w", unix.Errno(-pid))
	}
	return pid, nil
}

// wait reaps the holder, and returns why it has exited.
func wait(pid int) error {
	var status unix.WaitStatus
	_, err := unix.Wait4(pid, &status, 0, nil)
	for errors.Is(err, unix.EINTR) {
		_, err = unix.Wait4(pid, &status, 0, nil)
	}

	switch {
	case err != nil: // the program reaps all its children itself
		return fmt.Errorf("wait for the holder: %w", err)
	case status.Signaled():
		return fmt.Errorf("the holder has ended by a signal: %v", status.Signal())
	default:
		return fmt.Errorf("a system call of the holder has failed: %w", unix.Errno(status.ExitStatus()))
	}
}
