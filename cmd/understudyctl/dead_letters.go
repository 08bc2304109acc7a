package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newDeadLetters(flags *globalFlags) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "dead-letters",
		Short: "List, retry and discard timers, tasks and one-way calls that have failed",
		Long: `A dead letter is a timer, a task or a handler's one-way call that has failed finally, or whose outcome
is unknown. It stays in the replicated state until it is retried or discarded. The primary's log has the
text of its error.

A task is listed under the table of its timer, with its idempotency key and its request. A discarded task
counts as ended: its request is deleted, its function done does not run, and its key stays in use.

SERVICE is a group, or a sharded service with all its groups. Each command prints the dead letters to
which it applied, also if it fails halfway. --timeout defaults to one hour. These commands require an
operator certificate: see --tls.`,
		Args: usage(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(
		newDeadLetterAction(flags, "list", "List dead letters", pb.DeadLetterAction_DEAD_LETTER_ACTION_UNSPECIFIED),
		newDeadLetterAction(flags, "retry", "Fire or send dead letters again; this can repeat their work",
			pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY),
		newDeadLetterAction(flags, "discard", "Delete dead letters", pb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD))
	return cmd
}

func newDeadLetterAction(flags *globalFlags, name, summary string, action pb.DeadLetterAction) *cobra.Command {
	p := &printer{}
	var table, key string
	all := action == pb.DeadLetterAction_DEAD_LETTER_ACTION_UNSPECIFIED
	cmd := &cobra.Command{
		Use:     name + " SERVICE",
		Short:   summary,
		Example: fmt.Sprintf("  understudyctl dead-letters %s bank --table understudy.outbox --key alice", name),
		Args:    usage(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := p.check(); err != nil {
				return err
			}
			if !all && table == "" && key == "" {
				return usageError{errors.New("select dead letters with --table, --key or --all")}
			}
			return flags.withTransfer(cmd, args[0], func(ctx context.Context, service *group) error {
				letters := deadLetters{}
				err := service.eachGroup(ctx, func(g *group) error {
					return letters.collect(ctx, g,
						&pb.DeadLettersRequest{Group: g.name, Action: action, Table: table, Key: parseKey(key)})
				})
				if err != nil && len(letters) == 0 {
					return err
				}
				return errors.Join(p.write(cmd.OutOrStdout(), letters, "  "), err)
			})
		},
	}
	p.register(cmd)
	cmd.Flags().StringVar(&table, "table", "", "select only the rows of this `table`")
	cmd.Flags().StringVar(&key, "key", "", "select only the rows at or below this `key`")
	if !all {
		cmd.Flags().BoolVar(&all, "all", false, "select every dead letter")
	}
	return cmd
}

// eachGroup calls f for each group in the service's shard map, or for g itself if it has none.
func (g *group) eachGroup(ctx context.Context, f func(*group) error) error {
	view, err := g.readOnce(ctx)
	if err != nil {
		return err
	}
	if view.ShardMap.IsZero() {
		return f(g)
	}
	var errs []error
	for _, name := range view.ShardMap.Groups {
		errs = append(errs, f(g.group(name)))
	}
	return errors.Join(errs...)
}

// deadLetters is the output of the dead-letters commands.
type deadLetters []deadLetter

type deadLetter struct {
	Group, Table, Key string
	Code              string
	Time              time.Time // of a timer's last attempt, or when a call was made
	Attempts          uint32    `json:",omitempty"`
	Target, Method    string    `json:",omitempty"`

	Task, IdempotencyKey string          `json:",omitempty"`
	Request              json.RawMessage `json:",omitempty"` // of a task, unless it is too large
}

func newDeadLetter(group string, r *pb.DeadLettersResponse) deadLetter {
	// Compact removes the spaces that protobuf adds at random.
	var request bytes.Buffer
	_ = json.Compact(&request, []byte(r.GetRequestJson())) // without valid JSON, the request stays empty

	return deadLetter{
		Group: group, Table: r.GetTable(), Key: string(r.GetKey()),
		Code: codes.Code(r.GetCode()).String(), Time: time.UnixMicro(r.GetTimeUs()).UTC(),
		Attempts: r.GetAttempts(), Target: r.GetTarget(), Method: r.GetMethod(),
		Task: r.GetTask(), IdempotencyKey: r.GetIdempotencyKey(), Request: request.Bytes(),
	}
}

// detail returns the last column of the dead letter's row.
func (d deadLetter) detail() string {
	switch {
	case d.Method != "":
		return d.Target + " " + d.Method
	case d.Task == "":
		return fmt.Sprint("attempt ", d.Attempts)
	case len(d.Request) == 0:
		return fmt.Sprintf("attempt %d, idempotency key %s; understudyctl get shows its request in table %s",
			d.Attempts, d.IdempotencyKey, d.Task)
	}
	return fmt.Sprintf("attempt %d, idempotency key %s, request %s", d.Attempts, d.IdempotencyKey, d.Request)
}

// collect sends req to the group's primary, and appends the results.
func (l *deadLetters) collect(ctx context.Context, g *group, req *pb.DeadLettersRequest) error {
	primary, err := g.snapshotSource(ctx, "")
	if err != nil {
		return err
	}
	return g.callAdmin(primary, func(c pb.AdminClient) error {
		stream, err := c.DeadLetters(ctx, req)
		for err == nil {
			var r *pb.DeadLettersResponse
			if r, err = stream.Recv(); err == nil {
				*l = append(*l, newDeadLetter(g.name, r))
			}
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		return err
	})
}

func (l deadLetters) table(w *strings.Builder) {
	if len(l) == 0 {
		fmt.Fprintln(w, "no dead letters")
		return
	}
	rows := [][]string{{"GROUP", "TABLE", "KEY", "CODE", "TIME", "DETAIL"}}
	for _, d := range l {
		rows = append(rows, []string{d.Group, d.Table, d.Key, d.Code, d.Time.Format(time.RFC3339), d.detail()})
	}
	align(w, rows)
}
