package main

import (
	"context"
	"io"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
)

// ledger is a replicated service that records every transfer. It needs no special code to accept
// calls from another replicated service.
type ledger struct {
	bankpb.UnimplementedLedgerServer

	mu    sync.Mutex // guards state, which the demo may read at any time
	state *bankpb.LedgerState
}

func newLedger() *ledger { return &ledger{state: new(bankpb.LedgerState)} }

// Post appends new postings. It skips duplicates, because the accounts service resends postings
// after a call with an unknown outcome.
func (l *ledger) Post(_ context.Context, req *bankpb.PostRequest) (*emptypb.Empty, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, p := range req.GetPostings() {
		switch next := uint64(len(l.state.Postings)) + 1; {
		case p.GetNumber() < next:
			l.state.Duplicates++
		case p.GetNumber() > next:
			return nil, status.Errorf(codes.FailedPrecondition, "posting %d is missing before %d", next, p.GetNumber())
		default:
			l.state.Postings = append(l.state.Postings, p)
		}
	}
	return &emptypb.Empty{}, nil
}

// Snapshot writes a copy of the state, like accounts.Snapshot.
func (l *ledger) Snapshot() (func(io.Writer) error, error) {
	copied := l.copyState()
	return func(w io.Writer) error { return write(w, copied) }, nil
}

// Restore replaces the state with a snapshot.
func (l *ledger) Restore(r io.Reader) error {
	written := new(bankpb.LedgerState)
	if err := read(r, written); err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.state = written
	return nil
}

func (l *ledger) copyState() *bankpb.LedgerState {
	l.mu.Lock()
	defer l.mu.Unlock()
	return &bankpb.LedgerState{Postings: slices.Clone(l.state.Postings), Duplicates: l.state.Duplicates}
}
