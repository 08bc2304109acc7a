//go:build linux

package chaos

import (
	"context"
	"fmt"

	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// rest lets every client's calls end, and makes no more. Their ledgers are complete then.
func (w *world) rest(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, deadline+recovery, fmt.Errorf("calls don't end by their deadlines"))
	defer cancel()
	ended := make(chan error, len(w.clients))
	for _, x := range w.clients {
		go func() {
			e, err := x.partner.Ask(ctx, ledger.Command{Do: ledger.DoRest})
			w.mu.Lock()
			x.ledger.Begun = e.Calls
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
