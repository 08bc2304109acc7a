package collections

import (
	"context"
	"iter"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"
	"pgregory.net/rapid"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestTablesMatchASortedSlice(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		program := []call{fill(rapid.SampledFrom([]int{0, 12, 150}).Draw(rt, "rows"))}
		program = append(program, rapid.SliceOfN(calls, 1, 20).Draw(rt, "calls")...)
		program = append(program, call{Sleep: 10})
		s := newService(t)
		m := new(model)
		for i, c := range program {
			var want trace
			m.runCall(&want, c)
			m.runCall(&want, listAll)
			m.sleep(&want, c.Sleep)
			m.runCall(&want, listAll)
			s.trace = nil
			s.runCall(c)
			s.runCall(listAll)
			if err := understudytest.FireTimers(s.ctx, time.Duration(c.Sleep)*time.Second); err != nil {
				rt.Fatal(err)
			}
			s.runCall(listAll)
			if strings.Join(s.trace, "\n") != strings.Join(want, "\n") {
				rt.Fatalf("call %d differs (-model +tables):\n%s", i, cmp.Diff(want, s.trace))
			}
		}
	})
}

// listAll observes the committed rows, and the entries of an index.
var listAll = call{ReadOnly: true, Ops: []op{
	{Kind: scan, Table: 0, Limit: math.MaxInt},
	{Kind: scan, Table: 1, Limit: math.MaxInt, Query: query{Indexed: true}},
}}

// service runs calls on real tables.
type service struct {
	tables  []*understudy.Table[*typepb.Field]
	indexes [][]*understudy.Index[*typepb.Field] // by table and depth
	timer   *understudy.Timer

	ctx   context.Context
	conn  grpc.ClientConnInterface
	start time.Time
	call  call // the running one
	trace trace
}

var serviceDesc = testservice.Describe("collections.Program",
	testservice.Unary("Write", (*service).handle),
	testservice.Unary("WriteKeyed", (*service).handle),
	testservice.Unary("Read", (*service).handle).ReadOnly(),
	testservice.Unary("ReadKeyed", (*service).handle).ReadOnly())

const servicePath = "/collections.Program/"

func newService(t *testing.T) *service {
	s := &service{timer: understudy.NewTimer("timer"), indexes: make([][]*understudy.Index[*typepb.Field], 2)}
	declared := []understudy.Declaration{s.timer.Handle(s.fire)}
	for i, name := range tableNames {
		table := understudy.NewTable[*typepb.Field](name)
		s.tables = append(s.tables, table)
		declared = append(declared, table)
		for depth := range maxDepth {
			index := understudy.NewIndex(table, depth, "name", "-number")
			s.indexes[i] = append(s.indexes[i], index)
			declared = append(declared, index)
		}
	}
	s.ctx = understudytest.Context(t, declared...)
	s.start = understudy.Now(s.ctx)
	s.conn = understudytest.Dial(s.ctx, func(r grpc.ServiceRegistrar) {
		r.RegisterService(&serviceDesc, s)
	}, replica.WithKey(servicePath+"WriteKeyed", "value"), replica.WithKey(servicePath+"ReadKeyed", "value"))
	return s
}

func (s *service) runCall(c call) {
	name := "Write"
	if c.ReadOnly {
		name = "Read"
	}
	if c.Key != "" {
		name += "Keyed"
	}
	s.call = c
	err := s.conn.Invoke(s.ctx, servicePath+name, wrapperspb.String(c.Key), new(wrapperspb.StringValue))
	s.trace.add("call returns %v", status.Code(err))
}

func (s *service) handle(ctx context.Context, req *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	s.trace.run(handler{s, ctx}, s.call.Ops, "")
	if s.call.Fails {
		return nil, status.Error(codes.Aborted, "the program fails this call")
	}
	return req, nil
}

func (s *service) fire(ctx context.Context, key understudy.Path) error {
	s.trace.add("timer %q fires at %d", key, understudy.Now(ctx).Sub(s.start)/time.Second)
	s.trace.run(handler{s, ctx}, timerOps(string(key)), "")
	return nil
}

// handler is the state that a handler of the service sees.
type handler struct {
	*service
	ctx context.Context
}

func (h handler) perform(o op) (v value, found bool) {
	table := h.tables[o.Table]
	field := &typepb.Field{Name: o.Value.Name, Number: o.Value.Number}
	delay := time.Duration(o.Seconds) * time.Second
	switch o.Kind {
	case get:
		field, found = table.Get(h.ctx, understudy.Path(o.Key))
	case put:
		table.Put(h.ctx, understudy.Path(o.Key), field)
	case putTTL:
		table.Put(h.ctx, understudy.Path(o.Key), field, understudy.TTL(delay))
	case putKeepTTL:
		table.Put(h.ctx, understudy.Path(o.Key), field, understudy.KeepTTL())
	case remove:
		table.Delete(h.ctx, understudy.Path(o.Key))
	case setTimer:
		h.timer.Set(h.ctx, understudy.Path(o.Key), understudy.Now(h.ctx).Add(delay))
	case cancelTimer:
		h.timer.Cancel(h.ctx, understudy.Path(o.Key))
	}
	return value{field.Name, field.Number}, found
}

func (h handler) scan(table int, q query, yield func(string, value) bool) {
	opts := []understudy.ScanOption{
		understudy.Equal(q.Equal...), understudy.After(q.After...), understudy.Before(q.Before...)}
	if q.Reverse {
		opts = append(opts, understudy.Reverse())
	}
	rows := h.tables[table].Scan(h.ctx, understudy.Path(q.Key), opts...)
	keys := h.tables[table].ScanKeys(h.ctx, understudy.Path(q.Key), opts...)
	if q.Indexed {
		depth := len(strings.FieldsFunc(q.Key, func(r rune) bool { return r == '/' }))
		rows = h.indexes[table][depth].Scan(h.ctx, understudy.Path(q.Key), opts...)
		keys = h.indexes[table][depth].ScanKeys(h.ctx, understudy.Path(q.Key), opts...)
	}

	nextKey, stop := iter.Pull(keys)
	defer stop()
	for key, field := range rows {
		if alone, _ := nextKey(); alone != key {
			key += ", but ScanKeys yields " + alone
		}
		if !yield(string(key), value{field.Name, field.Number}) {
			return
		}
	}
}
