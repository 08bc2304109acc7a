package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"runtime/debug"

	"github.com/hashicorp/raft"

	"github.com/understudy-rpc/understudy"
)

// An adapter runs a raft.FSM in a replica. It implements replica.Snapshotter.
type adapter struct{ fsm raft.FSM }

// apply replaces Raft.Apply in the handlers. Every replica runs it, with the same time.
func (a *adapter) apply(ctx context.Context, command []byte) any {
	defer exitOnPanic()
	return a.fsm.Apply(&raft.Log{Data: command, AppendedAt: understudy.Now(ctx)})
}

// exitOnPanic ends the process when the store fails. Understudy would recover the panic, and if
// this replica is the primary, the healthy backups would then copy its damaged state.
func exitOnPanic() {
	if cause := recover(); cause != nil {
		debug.PrintStack()
		fmt.Fprintln(os.Stderr, "store failed:", cause)
		os.Exit(1)
	}
}

// Snapshot persists the FSM before it returns. The function that it returns may never run, which
// would leave the store's transaction open, or may run beside another, which Persist does not
// expect.
func (a *adapter) Snapshot() (func(io.Writer) error, error) {
	defer exitOnPanic()
	snapshot, err := a.fsm.Snapshot()
	if err != nil {
		return nil, err
	}
	defer snapshot.Release()

	var s sink
	err = snapshot.Persist(&s)
	return func(w io.Writer) error {
		_, err := s.WriteTo(w)
		return err
	}, err
}

// Restore replaces the FSM's whole state.
func (a *adapter) Restore(r io.Reader) error {
	defer exitOnPanic()
	return a.fsm.Restore(io.NopCloser(r))
}

// A sink is a raft.SnapshotSink in memory.
type sink struct{ bytes.Buffer }

func (*sink) ID() string    { return "" }
func (*sink) Cancel() error { return nil }
func (*sink) Close() error  { return nil }
