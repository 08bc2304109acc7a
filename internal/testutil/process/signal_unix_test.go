//go:build unix

package process

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"
)

func TestStoppedProcessResumes(t *testing.T) {
	t.Parallel()
	p, _ := startTestChild(t, "still", "here")
	<-p.Started
	if err := p.Stop(); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	answered := make(chan error, 1)
	go func() {
		_, err := p.Call(ctx, command{"echo"})
		answered <- err
	}()
	select {
	case err := <-answered:
		t.Errorf("Call returned while the child was stopped: %v", err)
	case <-time.After(50 * time.Millisecond): // another process cannot use virtual time
	}
	cancel()
	if err := <-answered; !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
	if err := p.Continue(); err != nil {
		t.Fatal(err)
	}
	if e, err := p.Call(t.Context(), command{"echo"}); err != nil || e.Text != "still here" {
		t.Errorf("Call after Continue = %+v, %v; want the child's arguments", e, err)
	}
	if err := p.Terminate(); err != nil {
		t.Fatal(err)
	}
	<-p.Done
	if p.Err == nil || p.Err.Error() != "signal: terminated" {
		t.Errorf("child exited with %v, want SIGTERM", p.Err)
	}
}

func TestQuitDumpsGoroutines(t *testing.T) {
	t.Parallel()
	p, _ := startTestChild(t)
	<-p.Started
	p.Quit()
	if !p.Exited() || !strings.Contains(p.Log(), "goroutine") {
		t.Errorf("after Quit: exit error %v, want a goroutine dump in the log:\n%s", p.Err, p.Log())
	}
}
