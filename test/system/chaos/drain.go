//go:build linux

package chaos

import (
	"context"
	"fmt"

	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// drainClients stops all callers and waits for calls in flight, so that the ledgers are complete.
func (w *world) drainClients(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, callTimeout+recoveryTimeout,
		fmt.Errorf("calls outlived their deadlines"))
	defer cancel()
	ended := make(chan error, len(w.clients))
	for _, x := range w.clients {
		go func() {
			e, err := x.child.Call(ctx, ledger.Command{Do: ledger.DoDrain})
			w.mu.Lock()
			x.ledger.Started = e.Calls
			w.mu.Unlock()
			ended <- err
		}()
	}
	var first error
	for range w.clients {
		if err := <-ended; err != nil && first == nil {
			first = err
		}
	}
	return first
}
