package main

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
)

func newWatch(flags *globalFlags) *cobra.Command {
	p := &printer{}
	query := &statusQuery{}
	interval := time.Second
	cmd := &cobra.Command{
		Use:   "watch GROUP",
		Short: "Show a group's status periodically",
		Long: `watch prints a group's status periodically until interrupted, and keeps running while etcd is
unreachable. JSON output has one line per poll.

` + columns,
		Example: `  understudyctl watch greeter
  understudyctl watch greeter --interval 10s --output json >>greeter.log`,
		Args: usage(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := p.check(); err != nil {
				return err
			}
			if interval <= 0 {
				return usageError{fmt.Errorf("--interval must be positive, got %v", interval)}
			}
			g, err := flags.open(args[0])
			if err != nil {
				return err
			}
			defer g.close()
			return g.watch(cmd.Context(), query, p, interval, cmd.OutOrStdout(), cmd.ErrOrStderr())
		},
	}
	p.register(cmd)
	query.register(cmd)
	cmd.Flags().DurationVar(&interval, "interval", interval, "time between polls")
	return cmd
}

// watch prints the group's status periodically until ctx is done or a write fails.
func (g *group) watch(
	ctx context.Context, query *statusQuery, p *printer, interval time.Duration, out, errOut io.Writer,
) error {
	t := time.NewTicker(interval)
	defer t.Stop()
	for {
		pollCtx, cancel := context.WithTimeout(ctx, g.timeout)
		st, err := query.run(pollCtx, g)
		cancel()
		if ctx.Err() != nil {
			return nil
		}
		if p.output == "table" && isTerminal(out) {
			fmt.Fprint(out, "\x1b[H\x1b[J") // clear the screen
		}
		if err != nil {
			fmt.Fprintln(errOut, time.Now().Format(time.DateTime), err)
		} else if err := p.write(out, st, ""); err != nil {
			return err
		}
		select {
		case <-t.C:
		case <-ctx.Done():
			return nil
		}
	}
}
