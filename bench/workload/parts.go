package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// A benchPart is a measurement that the flag -only can select.
type benchPart struct {
	name    string
	measure func(context.Context) error
}

func partNames(parts []benchPart) (names []string) {
	for _, p := range parts {
		names = append(names, p.name)
	}
	return names
}

// onlyVar declares the flag -only, whose default selects all parts.
func onlyVar(f *flag.FlagSet, only *string, parts []benchPart) {
	f.StringVar(only, "only", strings.Join(partNames(parts), ","), "comma-separated `parts` to run")
}

// selectParts returns the parts that the flag -only names, in their own order.
func selectParts(only string, parts []benchPart) (selected []benchPart, err error) {
	names := strings.Split(only, ",")
	for _, name := range names {
		err = errors.Join(err, cli.ErrorIf(!slices.Contains(partNames(parts), name), "unknown part %q", name))
	}

	for _, p := range parts {
		if slices.Contains(names, p.name) {
			selected = append(selected, p)
		}
	}
	return selected, err
}

// runParts measures the parts in turn. If one fails, the others still run.
func runParts(ctx context.Context, parts []benchPart) (err error) {
	for _, p := range parts {
		if ctx.Err() != nil {
			return errors.Join(err, context.Cause(ctx))
		}
		if partErr := p.measure(ctx); partErr != nil {
			err = errors.Join(err, fmt.Errorf("part %s: %w", p.name, partErr))
		}
	}
	return err
}

// observe calls measure with the address of a new etcd. It then prints a line with the conditions
// of the run: the machine, the revision, and the load of other processes.
func observe(ctx context.Context, out io.Writer, measure func(etcd string) error) error {
	cond := meter.Observe(ctx)
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	err = measure(etcd.Addr)
	stopErr := etcd.Stop()

	cond.End(ctx)
	_, printErr := fmt.Fprintf(out, "# %v\n", cond)
	return errors.Join(err, stopErr, printErr)
}
