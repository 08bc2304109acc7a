//go:build unix

package process

import (
	"errors"
	"fmt"
	"syscall"
	"time"
)

// Terminate sends SIGTERM to request a graceful shutdown.
func (p *Process) Terminate() error { return p.cmd.Process.Signal(syscall.SIGTERM) }

// Quit sends SIGQUIT, which makes a Go program dump its goroutines and exit, and waits up to 5 s.
func (p *Process) Quit() {
	_ = p.cmd.Process.Signal(syscall.SIGQUIT) // fails only if the process has exited
	select {
	case <-p.done:
	case <-time.After(5 * time.Second):
	}
}

// Stop sends SIGSTOP and waits until the process is suspended.
func (p *Process) Stop() error {
	if err := p.cmd.Process.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	// WUNTRACED reports a stopped child once, without reaping it.
	var status syscall.WaitStatus
	for {
		pid, err := syscall.Wait4(p.cmd.Process.Pid, &status, syscall.WUNTRACED, nil)
		if errors.Is(err, syscall.EINTR) {
			continue
		}
		if err != nil || pid != p.cmd.Process.Pid || !status.Stopped() {
			return fmt.Errorf("%s did not stop: %w, status %v", p.Name, err, status)
		}
		return nil
	}
}

// Continue sends SIGCONT.
func (p *Process) Continue() error { return p.cmd.Process.Signal(syscall.SIGCONT) }
