package executor

import (
	"bytes"
	"context"
	"slices"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/replay"
)

// Rehearse gives a test what it wants of the application.
func (a *App) Rehearse(r *replay.Rehearsal) {
	a.test = *r
	r.Stage = &stageOf{New(a, budget.Unbounded())}
}

// stageOf is a machine that a test drives.
type stageOf struct{ m *Machine }

// Take implements rehearsal.Stage.
func (s *stageOf) Take(turn replay.Turn) replay.Said {
	r := turn.(rehearsed)
	s.m.secret = r.secret
	first := r.entries[0]
	turns, over := slices.Clone(r.entries), make(chan struct{})
	go func() { // which a handler may end
		defer close(over)
		s.m.Replay(context.Background(), &turns, func([]Entry) {})
	}()
	<-over
	before, _ := s.m.Digests.sum(first.OrderNum - 1)
	after, _ := s.m.Digests.sum(first.OrderNum)
	said := replay.Said{OrderNum: uint64(first.OrderNum), Digest: after.minus(before).number()}
	if _, ok := first.Logged.Body.(*Body); ok {
		said.Method = s.m.Digests.method(first.OrderNum)
	}
	return said
}

// Enter implements rehearsal.Stage.
func (s *stageOf) Enter(other replay.Stage) (ok bool, err error) {
	from := other.(*stageOf).m
	if method, _ := from.Stays(); method != "" {
		return false, nil
	}
	snapshot, err := from.Snapshot(Past{Executed: from.Executed()})
	if err != nil {
		return false, err
	}
	spool := checkpoint.NewSpool("", 16<<20, nil)
	defer spool.Close()
	if err := snapshot.Write(spool); err != nil {
		return false, err
	}
	given, err := spool.Cut()
	if err != nil {
		return false, err
	}
	past, replies, err := ReadHistory(given.History)
	if err != nil {
		return false, err
	}
	return true, s.m.Restore(from.secret, past.Executed, replies, given.State())
}

// State implements rehearsal.Stage.
func (s *stageOf) State() ([]byte, error) {
	write, err := s.m.app.state.Snapshot()
	if err != nil {
		return nil, err
	}
	var state bytes.Buffer
	err = write(&state)
	return state.Bytes(), err
}

// End implements rehearsal.Stage.
func (s *stageOf) End() { s.m.Unwind() }
