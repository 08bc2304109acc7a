package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newCompare(flags *globalFlags) *cobra.Command {
	var calls, headers []string
	cmd := &cobra.Command{
		Use:   "compare GROUP",
		Short: "Check that all replicas have the same state",
		Long: `compare checks that every in-sync backup has the primary's state, at one order number. It compares
snapshots or, with --call, the responses of read-only methods. Writing calls wait while those run,
for at most 2 s.

It fails if a backup differs or cannot be compared, and names up to three rows that differ. It repairs
nothing. Raise --timeout for a large state. This command requires an operator certificate: see --tls.`,
		Example: `  understudyctl compare greeter
  understudyctl compare bank --call '/bank.v1.Bank/Balance={"account":"alice"}'`,
		Args:              usage(cobra.ExactArgs(1)),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			return flags.withGroup(cmd, args[0], func(ctx context.Context, g *group) error {
				resp, err := g.compare(ctx, parseReadCalls(calls, headers))
				if err != nil {
					return err
				}
				return printComparison(cmd.OutOrStdout(), resp)
			})
		},
	}
	cmd.Flags().StringArrayVar(&calls, "call", nil, "read-only call to compare, as `method[=json]`; repeatable")
	cmd.Flags().StringArrayVar(&headers, "header", nil, "metadata for the calls, as `name=value`; repeatable")
	return cmd
}

func parseHeaders(headers []string) metadata.MD {
	md := metadata.MD{}
	for _, h := range headers {
		name, value, _ := strings.Cut(h, "=")
		md.Append(name, value)
	}
	return md
}

func parseReadCalls(calls, headers []string) (parsed []*pb.ReadCall) {
	md := parseHeaders(headers)
	for _, c := range calls {
		method, request, _ := strings.Cut(c, "=")
		parsed = append(parsed, &pb.ReadCall{Method: "/" + strings.TrimPrefix(method, "/"),
			Request: &pb.ReadCall_Json{Json: request}, Metadata: wire.MetadataToProto(md)})
	}
	return parsed
}

func (g *group) compare(ctx context.Context, calls []*pb.ReadCall) (resp *pb.CompareResponse, err error) {
	view, err := g.read(ctx)
	if err != nil {
		return nil, err
	}
	primary, ok := view.Locate(view.Primary)
	if !ok {
		return nil, errNoPrimary
	}
	err = g.callAdmin(primary, func(c pb.AdminClient) (err error) {
		resp, err = c.Compare(ctx, &pb.CompareRequest{Group: g.name, Calls: calls})
		return err
	})
	return resp, err
}

// printComparison prints one line per backup, and returns an error unless all are equal.
func printComparison(w io.Writer, resp *pb.CompareResponse) (err error) {
	for _, b := range resp.GetBackups() {
		switch {
		case b.GetError() != "":
			fmt.Fprintf(w, "%s was not compared: %s\n", b.GetName(), b.GetError())
			err = cmp.Or(err, errors.New("the comparison is incomplete"))
		case len(b.GetDifferences()) > 0:
			fmt.Fprintf(w, "%s differs from the primary at entry %d: %s\n", b.GetName(), resp.GetOrderNum(),
				strings.Join(b.GetDifferences(), ", "))
			err = errors.New("the replicas have diverged")

			// With tables, the difference also names rows.
			if b.GetDifferences()[0] == "snapshot" {
				err = errors.New("the replicas have diverged, or Snapshot encodes equal states as different bytes; " +
					"to tell which, compare the responses of read-only methods with --call")
			}
		default:
			fmt.Fprintf(w, "%s equals the primary at entry %d\n", b.GetName(), resp.GetOrderNum())
		}
	}
	return err
}
