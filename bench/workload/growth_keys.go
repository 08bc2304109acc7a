package workload

import (
	"context"
	"fmt"
	"os"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/keynode"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// compareKeys prints how many idempotency keys one principal may store, and their heap, relative to
// the base. Both are counts, so one round suffices.
func (g *growth) compareKeys(ctx context.Context) error {
	dir, err := os.MkdirTemp(g.dir, "keys")
	if err != nil {
		return err
	}
	programs, err := buildPackage(ctx, dir, g.base, "keynode/cmd", "keynode")
	if err != nil {
		return err
	}

	var ceiling, heap [2]float64
	for revision, program := range programs {
		r, err := fillKeys(ctx, program, g.scale(keyContainer), fmt.Sprint(g.etcd, "/keys", revision))
		if err != nil {
			return err
		}
		ceiling[revision] = float64(r.Keys) / format.MinRecordRetention.Seconds()
		heap[revision] = float64(r.KeyHeap) / float64(r.Keys)
	}

	fmt.Fprintf(g.progress, "keys: %.0f a second, of %.0f bytes each; before, %.0f of %.0f\n",
		ceiling[atTree], heap[atTree], ceiling[atBase], heap[atBase])
	fmt.Fprintf(g.out, "key_ceiling_x_before=%.2f\nkey_heap_x_before=%.2f\n",
		ceiling[atTree]/ceiling[atBase], heap[atTree]/heap[atBase])
	return nil
}

// fillKeys lets a lone replica store keys until it refuses one.
func fillKeys(ctx context.Context, program string, container int, target string) (r keynode.Report, _ error) {
	p, err := startKeyNode(program, container, "-target", target, "-slow-clock")
	if err != nil {
		return r, err
	}
	defer p.KillAndWait()

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	err = process.Poll(ctx, keyStepTimeout, func() error {
		status, err := p.Call(ctx, keynode.Command{Do: keynode.DoStatus})
		if err != nil {
			cancel(err) // the replica has exited
		}
		return cli.ErrorIf(!status.Ready, "the replica is not ready")
	})
	if err == nil {
		r, err = p.Call(ctx, keynode.Command{Do: keynode.DoFill})
	}
	if err != nil {
		return r, fmt.Errorf("%w\n%s", err, p.Log())
	}
	return r, nil
}
