package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

// A dump holds every row of a replica as JSON, including its timers and the events of its topic.
type dump map[rowID]string

type rowID struct{ table, key string }

// readDump reads the rows that the given arguments of understudyctl select.
func readDump(ctx context.Context, source string) (dump, error) {
	tables, err := readLines[struct{ Table string }](ctx, "understudyctl tables "+source)
	if err != nil {
		return nil, err
	}

	type row struct {
		Key, KeyBase64 string
		Value          json.RawMessage
	}
	d := dump{}
	for _, t := range tables {
		rows, err := readLines[row](ctx, "understudyctl scan "+source+" "+t.Table+" --limit 0")
		if err != nil {
			return nil, err
		}
		for _, r := range rows {
			d[rowID{t.Table, r.Key + r.KeyBase64}] = string(r.Value)
		}
	}
	return d, nil
}

// readLines decodes the output of a command that prints one JSON value per line.
func readLines[T any](ctx context.Context, command string) (values []T, _ error) {
	out, err := shell(ctx, command)
	if err != nil {
		return nil, err
	}
	for line := range strings.Lines(out) {
		var value T
		if err := json.Unmarshal([]byte(line), &value); err != nil {
			return nil, fmt.Errorf("%s: %w", command, err)
		}
		values = append(values, value)
	}
	return values, nil
}

// state returns the rows that verify audits.
func (d dump) state() (s replicaState, err error) {
	s = replicaState{Balances: map[understudy.Path]balance{}, Book: map[uint64]int64{}}
	for id, value := range d {
		switch id.table {
		case "balances":
			b := new(pb.Balance)
			err = errors.Join(err, protojson.Unmarshal([]byte(value), b))
			s.Balances[understudy.Path(id.key)] = balance{b.Available, b.Reserved}
		case "orders":
			o := new(pb.Order)
			err = errors.Join(err, protojson.Unmarshal([]byte(value), o))
			s.Book[o.Id] = o.Remaining
		}
	}
	return s, err
}

// verifyDump checks that a replica has exactly the wanted rows.
func verifyDump(name string, got, want dump, v *demo.Verdict) {
	for id, value := range want {
		if got[id] != value {
			v.Lost++
			v.Addf("%s has %q for the row %q, want %q", name, got[id], id, value)
		}
	}
	for id := range got {
		if _, ok := want[id]; !ok {
			v.Duplicated++
			v.Addf("%s has the later row %q", name, id)
		}
	}
}

// nextTrade subscribes after a position, and returns the first trade.
func nextTrade(ctx context.Context, c pb.ExchangeClient, position uint64) (*pb.Trade, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	stream, err := c.WatchTrades(ctx, &pb.WatchTradesRequest{Symbol: symbol, After: position})
	if err != nil {
		return nil, err
	}
	return stream.Recv()
}

// verifyRefused checks that a subscriber cannot resume after a discarded trade.
func verifyRefused(ctx context.Context, c pb.ExchangeClient, position uint64, v *demo.Verdict) {
	t, err := nextTrade(ctx, c, position)
	if status.Code(err) != codes.OutOfRange {
		v.Lost++
		v.Addf("a subscriber at the discarded trade %d received %v, %v; want OutOfRange", position, t, err)
	}
}
