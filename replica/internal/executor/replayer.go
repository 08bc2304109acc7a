package executor

import (
	"bytes"
	"context"
	"slices"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/replay"
)

// SetHooks installs test hooks and sets r.Replayer.
func (a *App) SetHooks(r *replay.Hooks) {
	a.hooks = *r
	r.Replayer = &replayer{New(a, budget.Unbounded())}
}

// replayer lets a test drive a Machine directly.
type replayer struct{ m *Machine }

// Execute implements replay.Replayer.
func (r *replayer) Execute(turn replay.Turn) replay.Output {
	rec := turn.(recordedTurn)
	r.m.secret = rec.secret
	first := rec.entries[0]
	turns, done := slices.Clone(rec.entries), make(chan struct{})
	go func() { // the handler may call runtime.Goexit
		defer close(done)
		r.m.Replay(context.Background(), &turns, func([]Entry) {})
	}()
	<-done
	before, _ := r.m.Digests.sum(first.OrderNum - 1)
	after, _ := r.m.Digests.sum(first.OrderNum)
	out := replay.Output{OrderNum: uint64(first.OrderNum), Digest: after.minus(before).encode()}
	if _, ok := first.Logged.Body.(*Body); ok {
		out.Method = r.m.Digests.method(first.OrderNum)
	}
	return out
}

// RestoreFrom implements replay.Replayer.
func (r *replayer) RestoreFrom(other replay.Replayer) (ok bool, err error) {
	from := other.(*replayer).m
	if method, _ := from.NonResumableStreams(); method != "" {
		return false, nil
	}
	snapshot, err := from.Snapshot(ProtocolState{Executed: from.Executed()})
	if err != nil {
		return false, err
	}
	spool := checkpoint.NewSpool("", 16<<20, nil)
	defer spool.Close()
	if err := snapshot.Write(spool); err != nil {
		return false, err
	}
	ckpt, err := spool.Checkpoint()
	if err != nil {
		return false, err
	}
	protocol, saved, err := ReadHistory(ckpt.History)
	if err != nil {
		return false, err
	}
	return true, r.m.Restore(from.secret, protocol.Executed, saved, ckpt.State())
}

// State implements replay.Replayer.
func (r *replayer) State() ([]byte, error) {
	write, err := r.m.app.state.Snapshot()
	if err != nil {
		return nil, err
	}
	var state bytes.Buffer
	err = write(&state)
	return state.Bytes(), err
}

// Close implements replay.Replayer.
func (r *replayer) Close() { r.m.DrainStreams() }
