package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/internal/inspect"
	"github.com/understudy-rpc/understudy/internal/keytext"
	"github.com/understudy-rpc/understudy/internal/schema"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const sourceHelp = `
SERVICE is a group or a sharded service. Its primaries are read, which requires an operator
certificate (see --tls), and they log each access. With --snapshot, omit SERVICE.`

// sourceFlags selects where tables, get and scan read.
type sourceFlags struct {
	*globalFlags
	snapshot, replica string
}

// command completes cmd, which takes min to max arguments after SERVICE, and passes those to run.
func (f *sourceFlags) command(cmd *cobra.Command, min, max int, run func(source, []string) error) *cobra.Command {
	cmd.Flags().StringVar(&f.snapshot, "snapshot", "", "read a snapshot `file`, or the directory from shards save")
	cmd.Flags().StringVar(&f.replica, "replica", "", "read this `replica`'s own rows, which may be stale")
	cmd.Long += "\n" + sourceHelp
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if f.snapshot != "" && f.replica != "" {
			return usageError{errors.New("--snapshot and --replica are mutually exclusive")}
		}
		if f.snapshot != "" {
			if err := usage(cobra.RangeArgs(min, max))(cmd, args); err != nil {
				return err
			}
			s, err := openSnapshots(f.snapshot)
			if err != nil {
				return err
			}
			return run(s, args)
		}
		if err := usage(cobra.RangeArgs(min+1, max+1))(cmd, args); err != nil {
			return err
		}
		g, err := f.open(args[0])
		if err != nil {
			return err
		}
		defer g.close()
		s := &liveSource{group: g, replica: f.replica, alone: f.replica != ""}
		defer s.close()
		return run(s, args[1:])
	}
	return cmd
}

func newTables(flags *globalFlags) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "tables SERVICE",
		Short: "List the tables and their sizes",
		Long: `tables prints one line of JSON for each table: its name, the type of its values, its number of rows,
and their bytes. The tables whose names start with "understudy." hold timers and one-way calls.`,
		Example: `  understudyctl tables bank
  understudyctl tables --snapshot bank.snap`,
	}
	return (&sourceFlags{globalFlags: flags}).command(cmd, 0, 0, func(s source, _ []string) error {
		all, err := listTables(cmd.Context(), s)
		for _, t := range all {
			err = errors.Join(err, printJSON(cmd.OutOrStdout(), t))
		}
		return err
	})
}

func newGet(flags *globalFlags) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "get SERVICE TABLE KEY",
		Short:   "Print a row",
		Long:    "get prints the key and the value of a row as JSON. It fails if there is no such row.\n" + keyHelp,
		Example: `  understudyctl get bank accounts alice`,
	}
	return (&sourceFlags{globalFlags: flags}).command(cmd, 2, 2, func(s source, args []string) error {
		// args are TABLE and KEY. The typed KEY can mean several stored keys, so getRow probes the
		// table for the one that has a row.
		r, err := getRow(tableProbe{cmd.Context(), s, args[0]}, args[1])
		if err != nil {
			return err
		}
		return printJSON(cmd.OutOrStdout(), r)
	})
}

func newScan(flags *globalFlags) *cobra.Command {
	var after string
	var limit uint
	cmd := &cobra.Command{
		Use:   "scan SERVICE TABLE [KEY]",
		Short: "Print the rows below a key, or of a whole table",
		Long: `scan prints one line of JSON for each row below KEY, in the order of their keys. Without KEY it prints
the whole table, sorted by a hash of each key's first segment and then by key. It fails if KEY is a row
that has none below it; use get for that.

It reads pages of up to 1,000 rows, each from a later state than the one before, and follows failovers
and moving slots. --timeout applies to each page. For one consistent state, scan a snapshot.
` + keyHelp,
		Example: `  understudyctl scan queue jobs mail --limit 10
  understudyctl scan bank accounts --limit 0 | jq -s 'map(.value.balance | tonumber) | add'`,
	}
	cmd.Flags().StringVar(&after, "after", "", "start after the row with this `key`, in the form that scan prints")
	cmd.Flags().UintVar(&limit, "limit", 100, "print at most `N` rows; 0 prints all")
	return (&sourceFlags{globalFlags: flags}).command(cmd, 1, 2, func(s source, args []string) error {
		// Resolve the typed forms of --after and KEY to stored keys. That needs reads of the table,
		// args[0]: a topic's event is shown like a row but stored differently, which asRowKey
		// resolves, and KEY can have several meanings.
		probe := tableProbe{cmd.Context(), s, args[0]}
		start, err := asRowKey(probe, keytext.Parse(after))
		if err != nil {
			return err
		}

		var key string
		// Join yields the optional KEY, or "". findParent returns the meaning that has rows below
		// it, or "" if none has.
		if text := strings.Join(args[1:], ""); text != "" {
			if key, err = findParent(probe, text); err != nil {
				return err
			}
			if key == "" {
				fmt.Fprintf(cmd.ErrOrStderr(), "table %q has no rows at or below %q\n", args[0], text)
				return nil
			}
		}

		req := &pb.InspectRequest{Table: args[0], Key: []byte(key), After: []byte(start)}
		var last []byte
		more, err := scanRows(cmd.Context(), s, req, limit, func(r row) error {
			last = r.key
			return printJSON(cmd.OutOrStdout(), r)
		})
		if more {
			// Exact returns a text that --after parses back to this very key.
			fmt.Fprintf(cmd.ErrOrStderr(), "more rows follow; pass --after %s, or --limit 0\n",
				quoteForShell(keytext.Exact(string(last))))
		}
		return err
	})
}

func printJSON(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	return e.Encode(v)
}

// A source is a group, a sharded service, or snapshots of one.
type source interface {
	// visit calls read, again if it fails temporarily. read receives the group that has each slot,
	// or nil if the source is a single group, and a function that sends a request to a group.
	visit(ctx context.Context, read func(owners []string, inspect inspectFunc) error) error
}

type inspectFunc func(*pb.InspectRequest) (*pb.InspectResponse, error)

// tableInfo is a line of the output of tables.
type tableInfo struct {
	Table string `json:"table"`
	Type  string `json:"type"`
	Rows  uint64 `json:"rows"`
	Bytes uint64 `json:"bytes"`
}

// listTables adds up the tables of all groups.
func listTables(ctx context.Context, s source) (all []*tableInfo, err error) {
	err = s.visit(ctx, func(owners []string, inspect inspectFunc) error {
		requests := map[string]*pb.InspectRequest{}
		if owners == nil {
			requests[""] = new(pb.InspectRequest)
		}
		for id, group := range owners {
			if requests[group] == nil {
				requests[group] = &pb.InspectRequest{Group: group, Slots: &pb.SlotSet{Words: new(slot.Set)[:]}}
			}
			(*slot.Set)(requests[group].Slots.Words).Add(slot.ID(id))
		}
		byName := map[string]*tableInfo{}
		for _, req := range requests {
			resp, err := inspect(req)
			if err != nil {
				return err
			}
			for _, t := range resp.GetSchema().GetTables() {
				if byName[t.GetName()] == nil {
					byName[t.GetName()] = &tableInfo{Table: t.GetName(), Type: t.GetMessage()}
				}
			}
			for _, size := range resp.GetSizes() {
				if t := byName[size.GetTable()]; t != nil {
					t.Rows += size.GetRows()
					t.Bytes += size.GetBytes()
				}
			}
		}
		all = make([]*tableInfo, 0, len(byName))
		for _, name := range slices.Sorted(maps.Keys(byName)) {
			all = append(all, byName[name])
		}
		return nil
	})
	return all, err
}

// row is a line of the output of get and scan.
type row struct {
	Key         string          `json:"key,omitempty"`
	KeyBase64   []byte          `json:"keyBase64,omitempty"` // instead, if the key is not UTF-8
	KeyText     string          `json:"keyText,omitempty"`   // for a command, if that would misread Key
	Value       json.RawMessage `json:"value,omitempty"`
	ValueBase64 []byte          `json:"valueBase64,omitempty"` // instead, if Error is set
	Error       string          `json:"error,omitempty"`
	rowTimes

	key []byte
}

// decodeRow converts a stored row to its form in JSON. A key that is not UTF-8, or a value that
// cannot be decoded, appears in base64. KeyText is set if the key cannot be passed to a command as
// it is.
func decodeRow(d *schema.Decoder, table string, stored *pb.InspectResponse_Row) row {
	r := row{key: stored.GetKey(), Key: string(stored.GetKey())}
	if !utf8.Valid(r.key) {
		r.Key = ""
		r.KeyBase64 = r.key
	}
	if r.KeyBase64 != nil || !keytext.IsArgument(r.Key) {
		r.KeyText = keytext.Exact(string(r.key))
	}
	var err error
	if r.Value, err = d.JSON(table, stored.GetValue()); err != nil {
		r.Value = nil
		r.ValueBase64 = stored.GetValue()
		r.Error = err.Error()
	} else if tables.IsTimerTable(table) {
		// A timer lists the keys that its handler locks. They are bytes, which JSON shows in
		// base64.
		r.Value = withTextKeys(r.Value)
	}
	// Timers and one-way calls store their times in microseconds, so add them in readable form.
	r.rowTimes = timesOf(table, stored.GetValue())
	return r
}

// scanRows passes up to limit of the rows that req selects to emit, or all if limit is 0, and
// reports whether more follow. It walks through the slots in order, and reads each page from the
// group that then owns them, so a move neither skips nor repeats a row. It modifies req.
func scanRows(
	ctx context.Context, s source, req *pb.InspectRequest, limit uint, emit func(row) error,
) (more bool, _ error) {
	// Rows are sorted by slot, which is a hash of the first segment of their key. The slots from
	// first up to end remain to be read.
	first := 0
	end := slot.Count
	// The row at a key (Exact) and the rows below it are all in that key's slot. A scan of the
	// whole table resumes in the slot of After.
	if len(req.Key) > 0 || req.Exact {
		first = int(slot.Of(string(req.Key)))
		end = first + 1
	} else if len(req.After) > 0 {
		first = int(slot.Of(string(req.After)))
	}
	for emitted := uint(0); first < end; {
		// MaxRows is the largest page that a replica returns.
		req.Limit = inspect.MaxRows
		if limit > 0 {
			// The limit may be reached at the end of one group's slots. Then ask the next group for
			// one row, only to learn whether more follow.
			req.Limit = uint32(min(max(limit-emitted, 1), inspect.MaxRows))
		}
		var page *pb.InspectResponse
		var next int // the first slot that the request omits

		// Read one page. owners names the group of each slot, and is nil unless the source is
		// sharded. The request then covers the consecutive slots that one group owns.
		err := s.visit(ctx, func(owners []string, inspect inspectFunc) (err error) {
			req.Slots = nil
			next = end
			// The rows of a group table belong to no slot, so a walk by slots cannot find them.
			// Such a table is one of the library's, of which each group has its own.
			if owners != nil && tables.IsGroupTable(req.Table) {
				return fmt.Errorf("each group has its own table %s; name a group, or pass --replica", req.Table)
			} else if owners != nil {
				slots := new(slot.Set)
				for next = first; next < end && owners[next] == owners[first]; next++ {
					slots.Add(slot.ID(next))
				}
				req.Group = owners[first]
				req.Slots = &pb.SlotSet{Words: slots[:]}
			}
			page, err = inspect(req)
			return err
		})
		if err != nil {
			return false, err
		}

		// A search reads many empty pages, and a decoder costs more than the read.
		var decoder *schema.Decoder
		if len(page.GetRows()) > 0 {
			if decoder, err = schema.NewDecoder(page.GetSchema()); err != nil {
				return false, err
			}
		}
		for _, stored := range page.GetRows() {
			emitted++
			// This is the extra row, which only shows that more follow.
			if limit > 0 && emitted > limit {
				return true, nil
			}
			if err := emit(decodeRow(decoder, req.Table, stored)); err != nil {
				return false, err
			}
			req.After = stored.GetKey()
			first = int(slot.Of(string(stored.GetKey())))
		}
		// After the last page of these slots, go on to the next ones. Otherwise the next request
		// continues after the last row, from that row's slot.
		if !page.GetMore() {
			first = next
		} else if emitted == limit {
			return true, nil
		}
	}
	return false, nil
}
