// Package process manages child processes for demos, benchmarks and end-to-end tests. It exchanges
// messages with them over pipes, signals them, and ensures that they do not outlive the parent.
//
// In the parent:
//
//	p, err := process.StartChild[command](process.Spec{Name: "a", Args: args}, onEvent)
//	e, err := p.Call(ctx, command{Do: "status"})
//	p.Kill()
//
// In the child:
//
//	link := process.NewLink[command, event](os.Stdout)
//	err := link.Serve(ctx, os.Stdin, handle)
package process

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"time"
)

// Spec describes a process to start.
type Spec struct {
	Name    string // used in error messages
	Program string // path; defaults to the current executable
	Args    []string

	// Stderr, if set, is written directly by the child, so that its log survives a crash of the
	// parent. It is closed when the child exits. If it is nil, Process.Log returns the tail of the
	// log.
	Stderr *os.File
	// Copy, if set, receives a copy of the log. It is ignored if Stderr is set.
	Copy io.Writer
}

// A Process is a running or exited child process. Its methods, except Stop, are safe for concurrent
// use. The caller that starts it must wait for Done.
type Process struct {
	Name string

	// Started is closed when the process has written its first line; see FirstLine.
	Started <-chan struct{}
	// Done is closed when the process has exited. Err then holds the result of exec.Cmd.Wait.
	Done <-chan struct{}
	Err  error

	cmd       *exec.Cmd
	logWriter io.Writer
	log       tail

	writing sync.Mutex // held while a line is written to its stdin
	stdin   io.WriteCloser

	first         string
	started, done chan struct{}
}

// Start starts a process that accepts no commands. Output after its first line is discarded. The
// program must exit when its stdin closes.
func Start(s Spec) (*Process, error) {
	p, stdout, err := start(s)
	if err == nil {
		go p.read(stdout, func([]byte) {})
	}
	return p, err
}

// start starts a process. The caller must pass stdout to p.read.
func start(s Spec) (p *Process, stdout io.Reader, err error) {
	p = &Process{Name: s.Name, started: make(chan struct{}), done: make(chan struct{})}
	p.Started = p.started
	p.Done = p.done
	defer func() {
		if err != nil && s.Stderr != nil {
			s.Stderr.Close()
		}
	}()
	if s.Program == "" {
		if s.Program, err = os.Executable(); err != nil {
			return nil, nil, err
		}
	}
	p.cmd = exec.Command(s.Program, s.Args...)
	switch {
	case s.Stderr != nil:
		p.cmd.Stderr = s.Stderr
		p.logWriter = s.Stderr
	case s.Copy != nil:
		p.cmd.Stderr = io.MultiWriter(&p.log, s.Copy)
		p.logWriter = &p.log
	default:
		p.cmd.Stderr = &p.log
		p.logWriter = &p.log
	}
	p.cmd.WaitDelay = time.Second
	exitWithParent(p.cmd)
	if p.stdin, err = p.cmd.StdinPipe(); err != nil {
		return nil, nil, err
	}
	if stdout, err = p.cmd.StdoutPipe(); err != nil {
		return nil, nil, err
	}
	started := make(chan error)
	starter() <- func() { started <- p.cmd.Start() }
	if err := <-started; err != nil {
		return nil, nil, err
	}
	return p, stdout, nil
}

// starter starts all processes from one thread that never exits, because Linux sends Pdeathsig when
// the starting thread exits.
var starter = sync.OnceValue(func() chan<- func() {
	starts := make(chan func())
	go startAll(starts)
	return starts
})

func startAll(starts <-chan func()) {
	runtime.LockOSThread()
	for start := range starts {
		start()
	}
}

// read calls line for each line of output, then waits for the process and closes p.done.
func (p *Process) read(stdout io.Reader, line func([]byte)) {
	for lines, started := bufio.NewReader(stdout), false; ; started = true {
		text, err := lines.ReadBytes('\n')
		if err != nil { // the process exited, possibly in the middle of a line
			break
		}
		if !started {
			p.first = strings.TrimRight(string(text), "\r\n")
			close(p.started)
		}
		line(text)
	}
	p.Err = p.cmd.Wait()
	if file, ok := p.logWriter.(*os.File); ok {
		file.Close()
	}
	close(p.done)
}

// PID returns the process ID.
func (p *Process) PID() int { return p.cmd.Process.Pid }

// FirstLine returns the first line of output. It is valid once Started is closed.
func (p *Process) FirstLine() string { return p.first }

// Log returns the last 4 KiB of standard error, or "" if Spec.Stderr was set.
func (p *Process) Log() string { return p.log.String() }

// ErrExited means that the process exited before it replied.
var ErrExited = errors.New("process exited")

// Exited reports whether the process has exited.
func (p *Process) Exited() bool {
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

// ExitError describes an unexpected exit, including the tail of the log. Done must be closed.
func (p *Process) ExitError() error {
	err := fmt.Errorf("%s exited unexpectedly: %w", p.Name, cmp.Or(p.Err, ErrExited))
	if log := p.Log(); log != "" {
		err = fmt.Errorf("%w\n%s", err, log)
	}
	return err
}

// Kill sends SIGKILL and returns without waiting.
func (p *Process) Kill() { _ = p.cmd.Process.Kill() } // fails only if the process has exited

// KillAndWait sends SIGKILL and waits for the process to exit.
func (p *Process) KillAndWait() {
	p.Kill()
	<-p.done
}

// Shutdown closes the process's stdin and waits for it to exit, killing it after grace.
func (p *Process) Shutdown(grace time.Duration) {
	p.stdin.Close()
	select {
	case <-p.done:
		return
	case <-time.After(grace):
	}
	p.KillAndWait()
}

// State returns the process state from /proc, if available, for diagnostics.
func (p *Process) State() string {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.cmd.Process.Pid))
	if err != nil {
		return err.Error()
	}
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", p.cmd.Process.Pid))
	for line := range strings.Lines(string(status)) {
		if strings.HasPrefix(line, "State:") {
			return strings.TrimSpace(line) + ", " + string(stat)
		}
	}
	return "unknown"
}

// tail is a writer that retains the last tailLength bytes.
type tail struct {
	mu  sync.Mutex // guards end
	end []byte
}

const tailLength = 4 << 10

func (t *tail) Write(b []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.end = append(t.end, b...)
	if over := len(t.end) - tailLength; over > 0 {
		t.end = append(t.end[:0], t.end[over:]...)
	}
	return len(b), nil
}

func (t *tail) String() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return strings.TrimRight(string(t.end), "\n")
}
