package formats

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/test/sim/formats/programpb"
)

// oddNames has each escape of a name, and its neighbors that need none.
var oddNames = []string{"BTC/USD", "a.~", ".}", ".|", "..\x7f", "}~", "\x00", "\x01\x01", "\x01\x02\x02", "é.é", "/",
	".}}", " %2F", "A"}

// A generator draws scripts. It uses few keys and values, so that the calls affect each other.
type generator struct {
	*rand.Rand
	kind stateKind
}

// A scope describes the handler for which a generator draws operations.
type scope struct {
	key      string // the handler holds it
	isGlobal bool   // it holds all other keys too
	isStream bool
	depth    int // of the body
}

func (s scope) inner() scope {
	s.depth++
	return s
}

func pick[T any](g generator, from ...T) T { return from[g.IntN(len(from))] }

func (g generator) oneIn(n int) bool { return g.IntN(n) == 0 }

func (r *recorder) generator(seed uint64) generator {
	return generator{rand.New(rand.NewPCG(seed, 0)), r.program.kind}
}

// runRandom makes n random calls, which overlap.
func (r *recorder) runRandom(seed uint64, n int) {
	g := r.generator(seed)
	var repeatable []func()
	for i := range n {
		pairs := []string{"user", pick(g, "", "ada", "bob"), "note", "n"}
		hasKey := g.oneIn(4)
		if hasKey {
			pairs = append(pairs, "idempotency-key", fmt.Sprint(seed, "-", i/4))
		}

		call := r.drawCall(g, pairs)
		if hasKey {
			repeatable = append(repeatable, call)
		} else if len(repeatable) > 0 && g.oneIn(6) {
			call = pick(g, repeatable...)
		}
		r.calls.Go(call)
		time.Sleep(time.Duration(g.IntN(60_000)) * time.Microsecond)
	}
	r.calls.Wait()
}

func (r *recorder) drawCall(g generator, pairs []string) func() {
	method := pick(g, "Run", "Run", "Run", "Run", "Claim", "Finish", "Named", "Joined", "Global", "Decide", "Post",
		"Serve", "Work", "ServeAll", "Chat")
	sc := scope{key: pick(g, "a", "a", "b"), isGlobal: method == "Global" || method == "ServeAll"}
	s := &script{Name: sc.key, Keys: pick(g, []string{sc.key}, []string{sc.key}, []string{"c/d", sc.key, sc.key})}

	switch method {
	case "Named":
		s.Name = pick(g, oddNames...)
		sc.key = string(understudy.Key(s.GetName()))
	case "Joined":
		s.Number = pick[int64](g, -1, 0, 7, math.MinInt64)
		s.Id = []byte(pick(g, oddNames...))
		sc.key = string(understudy.Key(s.GetName(), s.GetNumber(), s.GetId()))
	case "Serve", "Work", "ServeAll", "Chat":
		sc.isStream = true
	}

	s.Ops = g.ops(sc, 7)
	if method == "Decide" && g.kind != inTables { // such a handler may change its state only in this way
		s.Ops = []*op{do("own.record", "first", 0), do("own.record", "second", 0), do("fail.code", "", g.IntN(2))}
	}
	if !sc.isStream {
		return func() { r.call(method, s, pairs...) }
	}

	s.Ops = append(s.Ops, do("stream.send", "", 0))
	scripts := []*script{s}
	for method == "Chat" && !g.oneIn(3) {
		scripts = append(scripts, &script{Ops: g.ops(sc, 4)})
	}
	return func() { r.open(r.callContext(time.Second, pairs...), method, scripts...).finish() }
}

// ops returns 1 to n operations, and sometimes a failure.
func (g generator) ops(sc scope, n int) (ops []*op) {
	for range 1 + g.IntN(n) {
		ops = append(ops, g.op(sc))
	}
	if g.oneIn(6) {
		ops = append(ops, g.failure(sc))
	}
	return ops
}

func (g generator) op(sc scope) *op {
	families := []func(scope) *op{g.rowOp, g.rowOp, g.rowOp, g.scanOp, g.topicOp, g.turnOp}
	if g.kind != inTables {
		families = []func(scope) *op{g.ownOp, g.ownOp, g.turnOp}
	}
	if sc.depth < 2 {
		families = append(families, g.timerOp, g.effectOp)
	}
	if sc.isStream {
		families = append(families, g.streamOp, g.streamOp, g.streamOp)
	}
	return pick(g, families...)(sc)
}

func (g generator) key(sc scope) string {
	if g.oneIn(80) {
		return string(pick(g, "", "other", understudy.Path(sc.key+"x"), understudy.Path(sc.key+"/\x00"),
			understudy.Path(sc.key+"//"), understudy.Key(""), understudy.Key(1.5)))
	}
	return sc.key + string(pick(g, "", "/x", "/x", "/y", "/x/1", "/x/\xff", "/"+understudy.Key(-3)))
}

func (g generator) delay() int {
	return pick(g, -5, 0, 1, 40, 300, 300, 2000, 29_999, 30_001, 3_600_000)
}

func (g generator) rowOp(sc scope) *op {
	verb := pick(g, "put", "put", "ttl", "ttl", "keep", "copy", "fill", "notes", "delete", "expiry", "get", "get")
	o := do("row."+verb, g.key(sc), 0)
	o.Target = pick[int32](g, plainTable, indexedTable, indexedTable, oddTable)
	switch verb {
	case "put", "ttl", "keep", "copy":
		o.N = int64(g.delay())
		o.Row = g.row(0)
	case "fill":
		o.N = g.Int64N(1200)
	}
	return o
}

func (g generator) ownOp(sc scope) *op {
	return do(pick(g, "own.put", "own.delete", "own.env"), g.key(sc), 0)
}

func (g generator) scanOp(sc scope) *op {
	o := do(pick(g, "scan.table", "scan.index", "scan.index", "scan.keys", "scan.clear"), sc.key, pick(g, 0, 0, 2))
	o.Target = indexedTable
	depth := pick(g, 0, 1, 1, 2)
	parts := 1 // of the sort key
	if o.GetName() == "scan.index" || o.GetName() == "scan.keys" {
		o.Target = g.Int32N(int32(len(indexes) - 1))
		depth = indexes[o.GetTarget()].depth
		parts += len(indexes[o.GetTarget()].fields)
	}
	if depth == 0 && sc.isGlobal {
		o.Key = nil
	} else if depth == 2 {
		sc.key += "/x"
		o.Key = []byte(sc.key)
	}

	for _, name := range []string{"equal", "after", "before", "reverse"} {
		if parts == 0 || !g.oneIn(3) {
			continue
		}
		option := do("option."+name, pick(g, "", g.key(sc), g.key(sc)), 1+g.IntN(parts))
		option.Row = g.row(2)
		o.Body = append(o.Body, option)
		if name == "equal" {
			parts -= int(option.GetN())
		}
	}

	if g.oneIn(3) {
		o.Body = append(o.Body, g.rowOp(sc))
		if sc.isStream {
			o.Body = append(o.Body, do("stream.send", "", 0))
		}
	}
	return o
}

func (g generator) topicOp(sc scope) *op {
	verb := pick(g, "append", "append", "ttl", "delete", "read", "read")
	o := do("topic."+verb, sc.key+pick(g, "", "/x"), 1+g.IntN(3))
	o.Target = pick[int32](g, shortTopic, shortTopic, longTopic)
	o.Row = new(row)
	if o.GetName() == "topic.ttl" {
		o.N = int64(g.delay())
	}
	return o
}

func (g generator) timerOp(sc scope) *op {
	o := do("timer."+pick(g, "set", "set", "cancel", "due"), g.key(sc), g.delay())
	o.Target = pick[int32](g, plainTimer, leaseTimer)
	if sc.isGlobal && g.oneIn(2) {
		o.Key = nil
	}
	if o.GetName() == "timer.set" {
		sc.isStream = false
		o.Body = g.ops(sc.inner(), 3)
	}
	return o
}

func (g generator) turnOp(sc scope) *op {
	if sc.depth < 2 && g.oneIn(3) {
		body := g.ops(sc.inner(), 3)
		return do("turn.go", "", g.IntN(len(body)+1), body...)
	}
	verb := pick(g, "context", "context", "key", "metadata", "header")
	return do("turn."+verb, pick(g, oddNames...), g.IntN(600)-300)
}

func (g generator) effectOp(scope) *op {
	effect := do("effect.do", pick(g, "pay", "ship"), pick(g, 0, 5, 80))
	effect.Target = pick[int32](g, 0, 0, 0, 8, 14)
	remote := []*op{do("turn.context", "", 0), do("turn.metadata", "m", 0), pick(g, effect, do("row.notes", "a", 0))}

	switch g.IntN(4) {
	case 0:
		return do("effect.call", "Run", 0, append(remote, do("fail.code", "", pick(g, 0, 0, 5, 14)))...)
	case 1:
		return do("effect.post", "", 0, append(remote, do("fail.code", "", pick(g, 0, 0, 0, 3)))...)
	}
	return effect
}

func (g generator) streamOp(sc scope) *op {
	o := do("stream."+pick(g, "send", "send", "wait", "wait", "wait", "header", "receive"), g.key(sc), 0)
	if o.GetName() == "stream.wait" {
		o.N = pick[int64](g, -1, 0, 50, 400, 400)
		if g.kind == inTables {
			o.Body = []*op{do(pick(g, "scan.table", "scan.index", "topic.read", "timer.due"), sc.key, g.IntN(2))}
		}
	}
	return o
}

func (g generator) failure(sc scope) *op {
	if g.oneIn(4) {
		return do("fail.retry", g.key(sc), pick(g, 0, 1, 200_000, 200_001))
	}
	return do("fail."+pick(g, "code", "code", "details", "plain", "context", "panic", "exit"), "", 1+g.IntN(16))
}

func (g generator) row(depth int) *row {
	r := new(row)
	small := func() int32 { return g.Int32N(5) - 2 }
	float := func() float64 { return pick(g, math.NaN(), math.Inf(-1), math.Copysign(0, -1), -1.5, 0.1, 1) }
	setters := []func(){
		func() { r.Text = pick(g, "a", "a\x00", "a\x00b", "a\x01", "b") },
		func() { r.Data = []byte(pick(g, "\x00", "\xff", "\x08\x01", strings.Repeat("\x08", 62+g.IntN(4)))) },
		func() { r.Number = uint64(small()) },
		func() { r.Signed = int64(small()) },
		func() { r.Zigzag = small() },
		func() { r.Fixed = small() },
		func() { r.Wide = float() },
		func() { r.Narrow = float32(float()) },
		func() { r.Flag = true },
		func() { r.Color = programpb.Row_Color(small()) },
		func() { r.Time = &timestamppb.Timestamp{Seconds: int64(small()), Nanos: g.Int32N(2)} },
		func() { r.Span = &durationpb.Duration{Seconds: int64(small()), Nanos: small()} },
		func() { r.Choice = &programpb.Row_Left{Left: pick(g, "", "l")} },
		func() { r.List = []int32{small(), 0, 300} },
	}
	if depth == 0 {
		setters = append(setters,
			func() { r.Child = g.row(1) },
			func() { r.Entries = map[string]*row{"": {}, "k": g.row(1)} },
			func() { r.Rows = []*row{g.row(1), {}, {Data: []byte("d")}} },
			func() { r.Any = pack(g.row(1)) },
			func() { r.ProtoReflect().SetUnknown(unknownFields()) })
	}

	for range g.IntN(7) {
		pick(g, setters...)()
	}
	return r
}

func pack(r *row) *anypb.Any {
	return &anypb.Any{TypeUrl: "type.googleapis.com/programs.Row", Value: encode(r)}
}

// unknownFields returns a group and a repeated number that Row lacks, in descending order.
func unknownFields() []byte {
	number := protowire.AppendVarint(protowire.AppendTag(nil, 20, protowire.VarintType), 7)
	group := protowire.AppendGroup(protowire.AppendTag(nil, 40, protowire.StartGroupType), 40, number)
	return append(append(group, number...), number...)
}
