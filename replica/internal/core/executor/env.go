package executor

import (
	"crypto/rand"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/turn"
)

// Env gives code that has no context access to the running turn. It implements replica.Env, and is
// safe for concurrent use.
type Env struct {
	enabled atomic.Bool
	source  atomic.Pointer[envSource]  // nil unless a step is running
	storage atomic.Pointer[storageRun] // nil unless the open turn has run its primary-only handler here
}

// envSource holds the time and the random sequence of one turn.
type envSource struct {
	mu       sync.Mutex // guards the generator of position
	position turn.Position
}

// Enable must be called before the first turn. Until then turns do not maintain the Env.
func (e *Env) Enable() { e.enabled.Store(true) }

// CheckEnv returns an error if the Env is enabled although turns can overlap. The Env supplies the
// time and random numbers of the one running turn, and turns with different keys run concurrently.
func (a *App) CheckEnv() error {
	for _, m := range a.methods {
		if m.IsKeyed() && a.Env.enabled.Load() {
			return fmt.Errorf("replica: Env cannot be used with keys, which %s has; use understudy.Now and Rand",
				m.Name)
		}
	}
	return nil
}

// Now returns the time of the running turn, or else the wall clock.
func (e *Env) Now() time.Time {
	if s := e.source.Load(); s != nil {
		return s.position.Now()
	}
	return time.Now()
}

// Read fills p from the random sequence of the running turn, or else from crypto/rand.
func (e *Env) Read(p []byte) (int, error) {
	s := e.source.Load()
	if s == nil {
		return rand.Read(p)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	sequence := s.position.Rand()
	for i := range p {
		p[i] = byte(sequence.Uint64())
	}
	return len(p), nil
}

// Recorder returns the recorder of the running primary-only handler, or nil.
func (e *Env) Recorder() *turn.Recorder {
	if r := e.storage.Load(); r != nil {
		return r.env.Writes
	}
	return nil
}

// enterEnv makes the Env use the turn's time and random sequence until leaveEnv. The Env serves
// code that has no context. A turn that locks nothing (scopeNone) can overlap with another, whose
// source it must not replace.
func (t *Turn) enterEnv() {
	env := t.m.app.Env
	if t.scope == scopeNone || !env.enabled.Load() {
		return
	}
	if t.source == nil {
		t.source = new(envSource)
		t.source.position.Reset(t.entry, append([]byte("env"), t.m.secret...)) // independent of understudy.Rand
		t.env.EnvPosition = &t.source.position
	}
	env.source.Store(t.source)
}

func (t *Turn) leaveEnv() {
	if t.source != nil {
		t.m.app.Env.source.CompareAndSwap(t.source, nil)
	}
}
