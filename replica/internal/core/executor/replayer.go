package executor

import (
	"bytes"
	"context"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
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
	if r.m.secret == nil { // the first turn starts the group
		r.m.secret = rec.secret
		r.m.BootstrapProtocol(rec.protocol)
		r.m.BootstrapSchema()
	}

	first := rec.entry
	_ = r.m.Step(context.Background(), first) // fails only after Close

	// The machine keeps running sums, so the digest of one entry is the difference of two.
	out := replay.Output{OrderNum: uint64(first.OrderNum)}
	r.m.Digests.Use(func(sums *verify.Sums) {
		before, _ := sums.At(first.OrderNum - 1)
		after, _ := sums.At(first.OrderNum)
		out.Digest = after.Minus(before).Encode()
		if _, ok := first.Logged.Body.(*wire.Body); ok {
			out.Method = sums.Method(first.OrderNum)
		}
	})
	return out
}

// CanSnapshot implements replay.Replayer.
func (r *replayer) CanSnapshot() bool {
	if r.m.IsStateLocked() {
		return false
	}
	method, _ := r.m.NonResumableStreams()
	return method == ""
}

// RestoreFrom implements replay.Replayer.
func (r *replayer) RestoreFrom(other replay.Replayer) (ok bool, err error) {
	from := other.(*replayer).m
	if !other.CanSnapshot() {
		return false, nil
	}

	from.BootstrapSchema() // in case it has executed nothing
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

	_, saved, err := r.m.ReadHeader(ckpt.Header)
	if err != nil {
		return false, err
	}
	return true, r.m.Restore(from.secret, saved, ckpt.State())
}

// BlockSends implements replay.Replayer.
func (r *replayer) BlockSends(block func() bool) { r.m.blockSend = block }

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
func (r *replayer) Close() {
	r.m.Stop()
	r.m.DrainStreams()
}
