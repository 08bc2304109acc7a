package simulation

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
)

// With tables, a shared ledger would make all calls conflict. Instead, each cell has a ledger of
// the requests that accessed it, and the checks merge these by order number.
var (
	changes = understudy.NewTable[*wrapperspb.Int64Value]("changes") // of a cell since its initial value
	lengths = understudy.NewTable[*wrapperspb.Int64Value]("lengths") // of a cell's ledger

	// pages keeps rows small: entry i is line i/len(pages) of the cell's row in page i%len(pages).
	pages = func() (p [32]*understudy.Table[*wrapperspb.BytesValue]) {
		for i := range p {
			p[i] = understudy.NewTable[*wrapperspb.BytesValue](fmt.Sprint("page", i))
		}
		return p
	}()
)

// tables returns the declarations of a plan with Keys.
func (p Plan) tables() []understudy.Declaration {
	all := []understudy.Declaration{formats, changes, lengths, timerJobs, expiring, tokens, receipts}
	for _, page := range pages {
		all = append(all, page)
	}
	all = append(all, recent, newestFirst)
	if p.Ordinary != nil {
		all = append(all, lastRuns, tallies)
	}
	if p.Progress != nil {
		all = append(all, p.Progress.tables()...)
	}
	if p.Subscribers != nil {
		all = append(all, p.Subscribers.topic())
	}
	return all
}

// keyedRequest avoids generated code. Name holds the Request, and has the field number of a
// StringValue's value. Oneofs holds the keys of a unary call, and Edition that of a server stream.
type keyedRequest = typepb.Type

const (
	keysField      = "oneofs..."
	streamKeyField = "edition..."
	cellHeader     = "cell" // the metadata with the key of a client stream
)

// message encodes r, with its keys if it has a keyed method.
func (r Request) message() *keyedRequest {
	m := &keyedRequest{Name: text(r)}
	if r.Method != "" {
		for _, cell := range r.cells() {
			m.Oneofs = append(m.Oneofs, r.lockOf(cell))
		}
	}
	return m
}

var (
	keyedDesc = testservice.Describe("simulation.Keyed",
		unary(keyedDo, server.do), unary(primaryOnly, server.do), unary(keyedRead, server.read).ReadOnly())
	oneWayDesc = testservice.Describe("simulation.OneWay", testservice.Unary(oneWay, notify).OneWay())
)

// fullMethod returns the full name of a Variant.Method.
func fullMethod(name string) string {
	switch name {
	case oneWay:
		return "/simulation.OneWay/" + name
	case recordedDo:
		return "/simulation.Storage/" + name
	case deterministicDo:
		return "/simulation.Deterministic/" + name
	}
	return "/simulation.Keyed/" + name
}

func notify(s server, ctx context.Context, in *keyedRequest) (*emptypb.Empty, error) {
	_, err := s.do(ctx, in.GetName())
	if err == nil {
		err = s.(*Service).endOneWay(ctx)
	}
	return new(emptypb.Empty), err
}

var errRollback = status.Error(codes.OutOfRange, "the handler failed after its writes")

const maxEffectTime = 10 * time.Millisecond

// doKeyed executes a unary request. It writes the cells before it parks and the ledgers afterwards,
// so a turn that is not atomic and isolated makes them inconsistent.
func (s *Service) doKeyed(ctx context.Context, e Entry) (string, error) {
	r := e.Request
	if s.ordinary != nil {
		s.beginRun(ctx, &e)
	}
	d := newRNG(s.process, cmp.Or(e.OrderNum, uint64(e.Rand)))
	s.shuffle(d)
	if r.Delay > 0 {
		time.Sleep(d.between(0, r.Delay))
	}

	var result Result
	var marks string
	steps := []func(context.Context){
		func(ctx context.Context) { result = s.applyToRows(ctx, r) },
		func(ctx context.Context) { marks = s.checkFormats(ctx, r) },
	}
	if r.Timer > 0 {
		steps = append(steps, func(ctx context.Context) { setTimers(ctx, r) })
	}
	if r.Task {
		steps = append(steps, func(ctx context.Context) { startTask(ctx, e) })
	}
	s.runSteps(ctx, e, steps...)
	e.Result = result
	e.Effect += marks + s.auditRun(ctx, e)

	for i := range r.Effects {
		took := d.between(0, maxEffectTime)
		result, err := understudy.SideEffect(ctx, fmt.Sprint("effect ", i), func(context.Context) ([]byte, error) {
			if !e.isRun() { // the side effects of a run only read, so the quota may still refuse it
				s.coverage.recordEffect(r.ID)
			}
			time.Sleep(took)
			return fmt.Append(nil, r.ID, " took ", took), nil
		})
		if err != nil {
			return "", err
		}
		e.Effect += string(result) + ";"
	}
	if r.Method == primaryOnly {
		e.Effect += fmt.Sprint("process ", s.process)
	}
	if r.Op == "move" {
		s.coverage.recordNestedCall(r.ID, e.OrderNum)
		e.Move = s.nested.move(ctx, r)
	}
	if s.mutual.callsBack(r) {
		e.Move = s.nested.callBack(ctx, r)
	}
	s.shuffle(d)
	index := s.appendToRows(ctx, e)
	if r.Rollback {
		return "", errRollback
	}
	if err := s.failRun(ctx, e); err != nil {
		return "", err
	}
	return encodeReply(ctx, e.reply(index))
}

// shuffle delays a step differently in each process, so that concurrent steps end in different
// orders.
func (s *Service) shuffle(d rng) { time.Sleep(d.between(0, s.keys.Jitter)) }

// readKeyed completes the reply to a read-only request.
func (s *Service) readKeyed(ctx context.Context, r Request, reply Reply) (string, error) {
	for _, cell := range r.cells() {
		if n := s.length(ctx, cell); n > 0 {
			saw := s.entry(ctx, cell, n-1).seen()
			reply.Versions[cell] = (Version{n, saw})
			if s.coverage.runs.orderNum(saw) > s.coverage.runs.orderNum(reply.Saw) {
				reply.Saw = saw
			}
		}
	}
	s.shuffle(newRNG(s.process, reply.OrderNum))
	_, reply.Result = s.readRows(ctx, r.cells()).Apply(r)
	return encodeReply(ctx, reply)
}

// readRows returns the state, in which only the given cells are current.
func (s *Service) readRows(ctx context.Context, cells []int) Cells {
	state := s.Cells
	for _, cell := range cells {
		change, _ := changes.Get(ctx, understudy.Path(keyOf(cell)))
		state[cell] += change.GetValue()
	}
	return state
}

func (s *Service) applyToRows(ctx context.Context, r Request) Result {
	state, result := s.readRows(ctx, r.cells()).Apply(r)
	for _, cell := range r.cells() {
		if change := state[cell] - s.Cells[cell]; change != 0 {
			changes.Put(ctx, understudy.Path(keyOf(cell)), wrapperspb.Int64(change))
		} else {
			changes.Delete(ctx, understudy.Path(keyOf(cell)))
		}
	}
	return result
}

// appendToRows adds e to the ledgers of its cells, and returns its 1-based index in the ledger of
// Request.Cell.
func (s *Service) appendToRows(ctx context.Context, e Entry) (index int) {
	s.publish(ctx, e)
	for _, cell := range e.Request.cells() {
		length, _ := lengths.Get(ctx, understudy.Path(keyOf(cell)))
		e.Effect += addRecent(ctx, cell, length.GetValue()+1)
	}
	line := text(e) + "\n"
	for _, cell := range e.Request.cells() {
		key := keyOf(cell)
		length, _ := lengths.Get(ctx, understudy.Path(key))
		page := pages[int(length.GetValue())%len(pages)]
		lines, _ := page.Get(ctx, understudy.Path(key))
		page.Put(ctx, understudy.Path(key), wrapperspb.Bytes(append(lines.GetValue(), line...)))
		lengths.Put(ctx, understudy.Path(key), wrapperspb.Int64(length.GetValue()+1))
		if cell == e.Request.Cell {
			index = int(length.GetValue()) + 1
		}
	}
	return index
}

// length returns the length of the cell's ledger or, without tables, of the shared one.
func (s *Service) length(ctx context.Context, cell int) int {
	if s.keys == nil {
		return len(s.Ledger)
	}
	return indexedLength(ctx, cell)
}

// entry returns the entry with the 0-based index i in the ledger that length measures.
func (s *Service) entry(ctx context.Context, cell, i int) (e Entry) {
	if s.keys == nil {
		return s.Ledger[i]
	}
	page, _ := pages[i%len(pages)].Get(ctx, understudy.Path(keyOf(cell)))
	if err := json.Unmarshal(bytes.Split(page.GetValue(), []byte("\n"))[i/len(pages)], &e); err != nil {
		e.Request.ID = "malformed entry: " + err.Error()
	}
	return e
}

// dump returns the state. ctx must come from Replica.ReadContext.
func (s *Service) dump(ctx context.Context) snapshot {
	if s.keys == nil {
		return s.snapshot()
	}
	state := snapshot{Cells: s.readRows(ctx, Request{Op: "audit"}.cells())}
	for cell := range state.byCell {
		state.leftovers += countLeftovers(ctx, cell)
		s.describeAudits(ctx, cell, &state)
		for i := range s.length(ctx, cell) {
			e := s.entry(ctx, cell, i)
			state.byCell[cell] = append(state.byCell[cell], e)
			if e.Request.Cell == cell {
				state.Ledger = append(state.Ledger, e)
			}
		}
	}
	slices.SortStableFunc(state.Ledger, func(a, b Entry) int {
		return cmp.Compare(s.coverage.runs.orderNum(a.seen()), s.coverage.runs.orderNum(b.seen()))
	})
	return state
}
