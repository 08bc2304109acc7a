package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// A benchPart is a measurement that the flag -only can select.
type benchPart struct {
	name    string
	measure func(context.Context) error
}

// parseParts is cli.Parse for a benchmark with parts. It adds the flag -only, and returns the parts
// that it names, in their own order. It calls list again after parsing, so the parts may depend on
// other flags.
func parseParts(
	name string, args []string, errOut io.Writer, list func() []benchPart, declare func(*flag.FlagSet),
	check func() error,
) (selected []benchPart, _ error) {
	var known []string
	for _, p := range list() {
		known = append(known, p.name)
	}

	var only string
	err := cli.Parse(name, args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&only, "only", strings.Join(known, ","), "comma-separated `parts` to run")
		declare(f)
	}, func() (err error) {
		names := strings.Split(only, ",")
		for _, name := range names {
			err = errors.Join(err, cli.ErrorIf(!slices.Contains(known, name), "unknown part %q", name))
		}
		selected = slices.DeleteFunc(list(), func(p benchPart) bool { return !slices.Contains(names, p.name) })
		return errors.Join(err, check())
	})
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

// withEtcd calls measure with the address of a new etcd.
func withEtcd(ctx context.Context, measure func(etcd string) error) error {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	err = measure(etcd.Addr)
	return errors.Join(err, etcd.Stop())
}

// observe calls measure with a new etcd, and a context that ends after the timeout or at an
// interrupt. It then prints a line with the conditions of the run: the machine, the revision, and
// the load of other processes.
func observe(timeout time.Duration, out io.Writer, measure func(ctx context.Context, etcd string) error) error {
	ctx, cancel := cli.Interruptible(timeout)
	defer cancel()
	cond := meter.Observe(ctx)
	err := withEtcd(ctx, func(etcd string) error { return measure(ctx, etcd) })

	cond.End(ctx)
	_, printErr := fmt.Fprintf(out, "# %v\n", cond)
	return errors.Join(err, printErr)
}
