package collections

import (
	"context"
	"fmt"
	"iter"
	"math"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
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

		// A failure of the bubble's t would end the test before rapid has shrunk the program.
		var difference string
		synctest.Test(t, func(t *testing.T) { difference = compare(newService(t), program) })
		if difference != "" {
			rt.Fatal(difference)
		}
	})
}

// compare runs a program on s and on the model, and describes the first difference, if any.
func compare(s *service, program []call) string {
	m := new(model)
	for i, c := range program {
		s.trace = nil
		s.runCall(c)
		s.sleep(0)
		s.runCall(listAll)
		s.sleep(c.Sleep)
		s.runCall(listAll)

		var want trace
		m.runCall(&want, c)
		m.orderOverdue(s.foundRow)
		m.sleep(&want, 0) // the call may have set times in the past
		m.runCall(&want, listAll)
		m.sleep(&want, c.Sleep)
		m.runCall(&want, listAll)

		if strings.Join(s.trace, "\n") != strings.Join(want, "\n") {
			return fmt.Sprintf("call %d differs (-model +tables):\n%s", i, cmp.Diff(want, s.trace))
		}
	}
	return ""
}

// listAll observes the committed rows, the entries of an index, and the totals of a sum.
var listAll = call{ReadOnly: true, Ops: []op{
	{Kind: scan, Table: 0, Limit: math.MaxInt},
	{Kind: scan, Table: 1, Limit: math.MaxInt, Query: query{Indexed: true}},
	{Kind: totals, Table: 0},
}}

// service runs calls on real tables.
type service struct {
	tables  []*understudy.Table[*typepb.Field]
	derived [][]derived // by table and depth
	timer   *understudy.Timer

	unit  *understudytest.Unit
	conn  grpc.ClientConnInterface
	start time.Time
	now   int  // in seconds since start, as in the model
	call  call // the running one
	trace trace

	mu       sync.Mutex       // guards the following fields during a sleep
	fired    map[string]trace // the timers of the current sleep, by their keys
	foundRow map[string]bool  // by key, whether the timer has found its row when it last fired
}

// derived holds the indexes and the sum of one table and depth.
type derived struct {
	byFields, computed *understudy.Index[*typepb.Field]
	sum                *understudy.Sum[string]
}

func newDerived(table *understudy.Table[*typepb.Field], depth int) derived {
	type order struct {
		Name   string
		Number int32 `sort:"desc"`
	}
	return derived{
		byFields: understudy.NewIndex(table, depth, "name", "-number"),
		computed: understudy.NewIndexFunc(table, depth, func(_ understudy.Path, f *typepb.Field) (order, bool) {
			return order{f.Name, f.Number}, isInViews(value{f.Name, f.Number})
		}),
		sum: understudy.NewSum(table, depth, func(_ understudy.Path, f *typepb.Field) (string, int64, bool) {
			return f.Name, int64(f.Number), isInViews(value{f.Name, f.Number})
		}),
	}
}

var serviceDesc = testservice.Describe("collections.Program",
	testservice.Unary("Write", (*service).handle),
	testservice.Unary("WriteKeyed", (*service).handle),
	testservice.Unary("Read", (*service).handle).ReadOnly(),
	testservice.Unary("ReadKeyed", (*service).handle).ReadOnly())

const servicePath = "/collections.Program/"

func newService(t *testing.T) *service {
	s := &service{timer: understudy.NewTimer("timer"), derived: make([][]derived, len(tableNames))}
	declared := []understudy.Declaration{s.timer.Handle(s.fire)}
	for i, name := range tableNames {
		table := understudy.NewTable[*typepb.Field](name)
		s.tables = append(s.tables, table)
		declared = append(declared, table)
		for depth := range maxDepth {
			d := newDerived(table, depth)
			s.derived[i] = append(s.derived[i], d)
			declared = append(declared, d.byFields, d.computed, d.sum)
		}
	}

	s.unit = understudytest.NewUnit(t, func(r grpc.ServiceRegistrar) {
		r.RegisterService(&serviceDesc, s)
	}, understudytest.Tables(declared...), understudytest.ReplicaOptions(
		replica.WithKey(servicePath+"WriteKeyed", "value"), replica.WithKey(servicePath+"ReadKeyed", "value")))
	s.conn = s.unit.Dial("client")
	s.start = understudy.Now(s.unit.Context())
	s.fired = map[string]trace{}
	s.foundRow = map[string]bool{}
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
	err := s.conn.Invoke(s.unit.Context(), servicePath+name, wrapperspb.String(c.Key), new(wrapperspb.StringValue))
	s.trace.add("call returns %v", status.Code(err))
}

func (s *service) handle(ctx context.Context, req *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	s.trace.run(handler{s, ctx}, s.call.Ops, "")
	if s.call.Fails {
		return nil, status.Error(codes.Aborted, "the program fails this call")
	}
	return req, nil
}

// tick separates what the model orders within one second. In the model, calls take no time. The
// real ones do, but all steps of a program fit into one second.
const tick = time.Millisecond

// dueTime returns the real time of a timer or a TTL that the running call sets.
func (h handler) dueTime(o op) time.Time {
	due := h.start.Add(time.Duration(h.now+o.Seconds) * time.Second)
	if o.Seconds <= 0 {
		due = understudy.Now(h.ctx).Add(time.Duration(o.Seconds) * time.Second)
	}

	// A timer and a TTL with the same time would run concurrently. Overdue ones do so anyway.
	if o.Kind == putTTL && o.Seconds > 0 {
		return due.Add(tick)
	}
	return due
}

// sleep advances the clock, and adds the timers that have fired to the trace.
func (s *service) sleep(seconds int) {
	s.now += seconds
	remaining := s.start.Add(time.Duration(s.now) * time.Second).Sub(understudy.Now(s.unit.Context()))
	if err := s.unit.Advance(max(remaining, 0) + 4*tick); err != nil {
		s.trace.add("%v", err)
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.trace.addTimers(s.fired)
	clear(s.fired)
}

// fire has a trace of its own, because timers with different keys can run concurrently.
func (s *service) fire(ctx context.Context, key understudy.Path) error {
	_, found := s.tables[0].Get(ctx, key)
	var own trace
	own.add("timer %q fires at %d", key, understudy.Now(ctx).Sub(s.start)/time.Second)
	own.run(handler{s, ctx}, timerOps(string(key)), "")

	s.mu.Lock()
	defer s.mu.Unlock()
	s.fired[string(key)] = append(s.fired[string(key)], own...)
	s.foundRow[string(key)] = found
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
	switch o.Kind {
	case get:
		field, found = table.Get(h.ctx, understudy.Path(o.Key))
	case put:
		table.Put(h.ctx, understudy.Path(o.Key), field)
	case putTTL:
		table.Put(h.ctx, understudy.Path(o.Key), field, understudy.TTL(h.dueTime(o).Sub(understudy.Now(h.ctx))))
	case putKeepTTL:
		table.Put(h.ctx, understudy.Path(o.Key), field, understudy.KeepTTL())
	case remove:
		table.Delete(h.ctx, understudy.Path(o.Key))
	case setTimer:
		h.timer.Set(h.ctx, understudy.Path(o.Key), h.dueTime(o))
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
	var source list = h.tables[table]
	if q.Computed {
		source = h.derivedBelow(table, q.Key).computed
	} else if q.Indexed {
		source = h.derivedBelow(table, q.Key).byFields
	}
	rows := source.Scan(h.ctx, understudy.Path(q.Key), opts...)
	keys := source.ScanKeys(h.ctx, understudy.Path(q.Key), opts...)
	if q.PageSize > 0 {
		rows = h.readPages(source, q, opts)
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

// A list is a table or an index.
type list interface {
	Scan(context.Context, understudy.Path, ...understudy.ScanOption) iter.Seq2[understudy.Path, *typepb.Field]
	ScanKeys(context.Context, understudy.Path, ...understudy.ScanOption) iter.Seq[understudy.Path]
	Page(context.Context, understudy.Path, int32, string, ...understudy.ScanOption) ([]*typepb.Field, string)
}

// readPages reads all pages of q at once. A page has no keys, so it takes those from ScanKeys.
func (h handler) readPages(
	source list, q query, opts []understudy.ScanOption,
) iter.Seq2[understudy.Path, *typepb.Field] {
	rows, token := source.Page(h.ctx, understudy.Path(q.Key), q.PageSize, "", opts...)
	for token != "" {
		var page []*typepb.Field
		page, token = source.Page(h.ctx, understudy.Path(q.Key), q.PageSize, token, opts...)
		rows = append(rows, page...)
	}
	keys := source.ScanKeys(h.ctx, understudy.Path(q.Key), opts...)
	count := len(slices.Collect(keys))

	return func(yield func(understudy.Path, *typepb.Field) bool) {
		if len(rows) != count {
			yield(understudy.Path(fmt.Sprintf("%d rows in pages, but %d keys", len(rows), count)), new(typepb.Field))
			return
		}
		for key := range keys {
			if !yield(key, rows[0]) {
				return
			}
			rows = rows[1:]
		}
	}
}

func (h handler) totals(table int, key string) map[string]understudy.Total {
	sum := h.derivedBelow(table, key).sum
	byName := map[string]understudy.Total{}
	for name, total := range sum.Scan(h.ctx, understudy.Path(key)) {
		byName[name] = total
		if alone := sum.Get(h.ctx, understudy.Path(key), name); alone != total {
			byName[name+", according to Get"] = alone
		}
	}
	return byName
}

func (h handler) derivedBelow(table int, key string) derived {
	return h.derived[table][len(understudy.SplitKey(understudy.Path(key)))]
}
