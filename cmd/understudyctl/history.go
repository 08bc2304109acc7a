package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/replica"
)

func newHistory(flags *globalFlags) *cobra.Command {
	p := &printer{}
	query := &statusQuery{}
	cmd := &cobra.Command{
		Use:   "history GROUP",
		Short: "Show a group's failovers, evictions, departures and joins",
		Long: `history shows the last 64 changes of the primary and the in-sync set, with their reasons. Every
replica keeps a copy in memory, so the history lasts until all replicas restart together.`,
		Args: usage(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := p.check(); err != nil {
				return err
			}
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				st, err := query.run(ctx, g)
				if err != nil {
					return err
				}
				if st.newest() == nil {
					return fmt.Errorf("no replica responds: %s", oneLine(strings.Join(st.Problems, "; ")))
				}
				return p.write(cmd.OutOrStdout(), history(st.Events), "  ")
			})
		},
	}
	p.register(cmd)
	query.registerAddress(cmd)
	return cmd
}

// history is the output of the history command.
type history []replica.Event

// table writes one line for each event. A change of the primary shows both replicas.
func (h history) table(w *strings.Builder) {
	rows := [][]string{{"TIME", "EPOCH", "EVENT", "REPLICA", "TOOK", "REASON"}}
	for _, e := range h {
		name := e.Replica
		took := "-"
		if e.From != "" {
			name = e.From + " -> " + name
		}
		// Only a failover or a handover has From. It shows its duration even if that is zero.
		if e.From != "" || e.Duration > 0 {
			// Duration lasts from the loss of the former primary until the new one served.
			took = e.Duration.Round(100 * time.Microsecond).String()
		}
		rows = append(rows, []string{clockTime(e.At), fmt.Sprint(e.Epoch), string(e.Kind), name, took, e.Reason})
	}
	// Write the rows in padded columns.
	align(w, rows)
}
