package main

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
)

func newWatch(a *globalFlags) *cobra.Command {
	s, interval := &printer{}, time.Second
	cmd := &cobra.Command{
		Use:   "watch GROUP",
		Short: "Show a group again and again, until Ctrl-C",
		Long: `watch shows a group again and again, until Ctrl-C. It goes on while etcd is away. As JSON, each look is one line.

` + columns,
		Example: `  understudyctl watch greeter
  understudyctl watch greeter --every 10s --output json >>greeter.log`,
		Args: usage(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := s.check(); err != nil {
				return err
			}
			if interval <= 0 {
				return usageError{fmt.Errorf("--every %v isn't positive", interval)}
			}
			g, err := a.open(args[0])
			if err != nil {
				return err
			}
			defer g.close()
			return g.watch(cmd.Context(), s, interval, cmd.OutOrStdout(), cmd.ErrOrStderr())
		},
	}
	s.register(cmd)
	cmd.Flags().DurationVar(&interval, "every", interval, "how often to look")
	return cmd
}

// watch shows a group until ctx ends, or nobody reads.
func (g *group) watch(ctx context.Context, s *printer, interval time.Duration, out, errOut io.Writer) error {
	t := time.NewTicker(interval)
	defer t.Stop()
	for {
		pollCtx, cancel := context.WithTimeout(ctx, g.timeout)
		st, err := g.collectStatus(pollCtx)
		cancel()
		if ctx.Err() != nil {
			return nil
		}
		if s.output == "table" && isTerminal(out) {
			fmt.Fprint(out, "\x1b[H\x1b[J") // from the top of an empty screen
		}
		if err != nil {
			fmt.Fprintln(errOut, time.Now().Format(time.DateTime), err)
		} else if err := s.write(out, st, ""); err != nil {
			return err
		}
		select {
		case <-t.C:
		case <-ctx.Done():
			return nil
		}
	}
}
