package member

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// blockedWrite is a write whose attempts wait at a primary with a full log.
type blockedWrite struct {
	t      *testing.T
	m      *State
	header wire.Header
}

func newBlockedWrite(t *testing.T) *blockedWrite {
	m := newTestPrimary(t)
	m.mu.Lock()
	defer m.mu.Unlock()
	pr := m.primary()
	m.seal = wire.NewSeal(make([]byte, secretSize))

	o, _, _ := pr.state.Open(orderstate.Nonce{1}, 1, nil, pr.now())
	m.executeControl(o)
	if _, err := pr.state.Acknowledge("backup", 1, o.OrderNum); err != nil {
		t.Fatal(err)
	}
	token := m.clients.token(o.Session, orderstate.Nonce{1})

	id := orderstate.MessageID{Session: o.Session, SeqNum: 1}
	o, _, _ = pr.state.Order(orderstate.Message{MessageID: id, Size: m.Memory.LogLimit()}, pr.now())
	m.executeControl(o)
	addBackupStream(m, "backup", membership.InSync, nil)

	return &blockedWrite{t, m, wire.Header{Session: id.Session, SeqNum: 2, Outstanding: 1, DestEpoch: 1, Token: token}}
}

// attempt runs Admit until it blocks or returns. The channel receives its error.
func (w *blockedWrite) attempt(timeout time.Duration, bytes int) <-chan error {
	result := make(chan error, 1)
	header := w.header
	go func() {
		ctx, cancel := context.WithTimeout(w.t.Context(), timeout)
		defer cancel()
		_, err := w.m.Admit(ctx, new(Request), &header, "", bytes)
		result <- err
	}()
	synctest.Wait()
	return result
}

func (w *blockedWrite) freeLog() {
	w.m.mu.Lock()
	defer w.m.mu.Unlock()
	p := w.m.primary().state
	if _, err := p.Acknowledge("backup", 1, p.Last()); err != nil {
		w.t.Fatal(err)
	}
	w.m.notify(changes{Changes: orderstate.Changes{Stable: true}, state: true})
}

// setServing does not wake the attempts that wait for the primary to serve.
func (w *blockedWrite) setServing(serving bool) {
	w.m.mu.Lock()
	defer w.m.mu.Unlock()
	w.m.primary().serving = serving
}

func (w *blockedWrite) want(name string, result <-chan error, want error) {
	w.t.Helper()
	if err := <-result; !errors.Is(err, want) {
		w.t.Errorf("%s attempt: got %v, want %v", name, err, want)
	}
}

// At most one attempt of a write is admitted, and none is refused as not executed if a concurrent
// one can still run.
func TestConcurrentAttemptsHaveOneOutcome(t *testing.T) {
	for name, test := range map[string]func(*blockedWrite){
		"both find space": func(w *blockedWrite) {
			older := w.attempt(time.Minute, 0)
			newer := w.attempt(time.Minute, 0)
			w.freeLog()
			w.want("older", older, ErrNotPrimary)
			w.want("newer", newer, nil)
		},
		"older times out": func(w *blockedWrite) {
			older := w.attempt(time.Minute, 0)
			newer := w.attempt(time.Hour, 0)
			w.want("older", older, ErrNotPrimary)
			w.freeLog()
			w.want("newer", newer, nil)
		},
		"newer times out": func(w *blockedWrite) {
			older := w.attempt(time.Hour, 0)
			wantCode(w.t, <-w.attempt(time.Minute, 0), codes.ResourceExhausted)
			w.freeLog()
			w.want("older", older, ErrNotPrimary)
		},
		"older waits for a takeover": func(w *blockedWrite) {
			w.setServing(false)
			older := w.attempt(time.Hour, 0)
			w.setServing(true)
			wantCode(w.t, <-w.attempt(time.Minute, 0), codes.ResourceExhausted)
			w.freeLog()
			w.want("older", older, ErrNotPrimary)
		},
		"newer exceeds the memory quota": func(w *blockedWrite) {
			older := w.attempt(time.Hour, 1)
			w.want("newer", w.attempt(time.Minute, memory), ErrNotPrimary)
			w.freeLog()
			w.want("older", older, nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(newBlockedWrite(t)) })
		})
	}
}
