package demo

import (
	"context"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/powercut"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// member supervises one named replica and restarts its process whenever it exits. It is safe for
// concurrent use.
type member struct {
	name         string
	program      string      // executable to run; empty for the current one
	journalDir   string      // journal directory, if any; a kill discards its unsynced data
	logs         io.Writer   // receives the logs of every process; may be nil
	onEvent      func(event) // called for each unsolicited event
	logf         func(string, ...any)
	restartDelay time.Duration

	mu        sync.Mutex // guards the fields below
	args      []string   // arguments for the next start
	current   *child     // nil between processes
	downUntil time.Time  // the next process starts no earlier
	killed    bool       // whether current was stopped deliberately
}

// supervise keeps the member running until ctx ends; then it stops the process and returns.
func (m *member) supervise(ctx context.Context) {
	for first := true; ctx.Err() == nil; first = false {
		spec := process.Spec{Name: m.name, Program: m.program, Args: m.nextArgs(), Copy: m.logs}
		p, err := process.StartChild[command](spec, m.onEvent)
		if err != nil {
			m.logf("start %s: %v", m.name, err)
		} else {
			if !first {
				m.logf("%s restarted", m.name)
			}
			m.set(p)
			select {
			case <-p.Done:
			case <-ctx.Done():
				p.Shutdown(2 * time.Second)
				m.set(nil)
				return
			}
			if !m.set(nil) {
				m.logf("%v", p.ExitError())
			} else if m.journalDir != "" {
				if err := powercut.Rebuild(m.journalDir); err != nil {
					m.logf("%s: %v", m.name, err)
				}
			}
		}
		select {
		case <-ctx.Done():
		case <-time.After(m.nextDelay()):
		}
	}
}

// keepDown postpones the next restart until the given time.
func (m *member) keepDown(until time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.downUntil = until
}

func (m *member) nextDelay() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	return max(m.restartDelay, time.Until(m.downUntil))
}

func (m *member) nextArgs() (args []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.args
}

// replace stops the current process gracefully. It restarts with args appended to its arguments.
func (m *member) replace(args ...string) {
	m.mu.Lock()
	m.args = append(slices.Clip(m.args), args...)
	p := m.current
	m.killed = p != nil
	m.mu.Unlock()
	if p != nil {
		p.Shutdown(stopTimeout)
	}
}

// set replaces the current process and reports whether the previous one was stopped deliberately.
func (m *member) set(p *child) (killed bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	killed = m.killed
	m.killed = false
	m.current = p
	return killed
}

// process returns the current process, or nil.
func (m *member) process() *child {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.current
}

// kill sends SIGKILL and returns the time of the kill. It returns false if no process is running.
func (m *member) kill() (time.Time, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.current == nil {
		return time.Time{}, false
	}
	m.killed = true
	at := time.Now()
	m.current.Kill()
	return at, true
}

// call sends a command to the current process and waits for the reply.
func (m *member) call(ctx context.Context, c command) (event, error) {
	p := m.process()
	if p == nil {
		return event{}, process.ErrExited
	}
	return p.Call(ctx, c)
}
