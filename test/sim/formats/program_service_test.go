package formats

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/sim/formats/programpb"
)

// The interpreter replays the logs of earlier builds, so its existing declarations, methods and
// operations must never change their behavior. To cover a new feature, add an operation.

type (
	script = programpb.Script
	op     = programpb.Op
	row    = programpb.Row
)

// The targets of the operations on rows.
const (
	plainTable = iota
	indexedTable
	oddTable
	undeclaredTable
)

// The targets of the operations on timers.
const (
	plainTimer = iota
	leaseTimer
	undeclaredTimer
	undeclaredLease
)

// The targets of the operations on topics.
const (
	shortTopic = iota
	longTopic
	shortenedTopic // longTopic after a release has lowered keep
)

var (
	rowTables = []*understudy.Table[*row]{
		understudy.NewTable[*row]("plain"), understudy.NewTable[*row]("indexed"),
		understudy.NewTable[*row]("odd/é %.~+:"), understudy.NewTable[*row]("undeclared"),
	}
	timers = []*understudy.Timer{
		understudy.NewTimer("plain"), understudy.NewLeaseTimer("lease/é"), understudy.NewTimer("undeclared"),
		understudy.NewLeaseTimer("undeclared lease"),
	}
	topics = []*understudy.Topic[*row]{
		understudy.NewTopic[*row]("short", "number", 3), understudy.NewTopic[*row]("long", "number", 50),
		understudy.NewTopic[*row]("long", "number", 1),
	}
	// The last index is not declared.
	indexes = []index{
		newIndex(1, "text", "-signed"), newIndex(2, "-data"), newIndex(1, "wide", "child.text"),
		newIndex(0, "time", "number"), newIndex(1, "flag", "color", "-narrow"), newIndex(1, "zigzag", "fixed", "-span"),
		newIndex(1, "left"),
	}
	// timerScripts holds what the handler of a timer does.
	timerScripts = understudy.NewTable[*script]("scripts")
	setFlags     = understudy.NewMigration("set-flags")
)

type index struct {
	*understudy.Index[*row]
	depth  int
	fields []string
}

func newIndex(depth int, fields ...string) index {
	return index{understudy.NewIndex(rowTables[indexedTable], depth, fields...), depth, fields}
}

// A stateKind is a way in which a service keeps its state.
type stateKind int

const (
	inTables stateKind = iota
	inSnapshotter
	inReplayLog
)

const maxReplayLog = 16 << 20

// An interpreter is a service whose handlers execute the script in their request.
type interpreter struct {
	callee *grpc.ClientConn
	// own is the state of a service without tables, and otherwise nil.
	own *row
	env *replica.Env // nil with tables, unless hasEnv is set
	// These are the fields of the program.
	hasTasks, hasEnv, hasViews bool
	// taskSuffix ends the keys of the operation task.renamed. A replay has none.
	taskSuffix understudy.Path
	// evaluations counts the calls of Wait's conditions. A real one may count them in a variable.
	evaluations atomic.Int64
}

const interpreterPrefix = "/programs.Interpreter/"

var interpreterDesc = testservice.Describe("programs.Interpreter",
	testservice.Unary("Run", (*interpreter).run),
	testservice.Unary("Claim", (*interpreter).run),
	testservice.Unary("Finish", (*interpreter).run),
	testservice.Unary("Named", (*interpreter).run),
	testservice.Unary("Joined", (*interpreter).run),
	testservice.Unary("Rekeyed", (*interpreter).run),
	testservice.Unary("Nested", (*interpreter).run),
	testservice.Unary("Global", (*interpreter).run),
	testservice.Unary("Decide", (*interpreter).run),
	testservice.Unary("Read", (*interpreter).run).ReadOnly(),
	testservice.Unary("Post", (*interpreter).post).OneWay(),
	testservice.Unary("Settle", (*interpreter).post).OneWay(),
	testservice.Streaming[*interpreter, *script, *row]("Serve", false, true, (*interpreter).serve),
	testservice.Streaming[*interpreter, *script, *row]("Work", false, true, (*interpreter).serve),
	testservice.Streaming[*interpreter, *script, *row]("ServeAll", false, true, (*interpreter).serve),
	testservice.Streaming[*interpreter, *script, *row]("Chat", true, true, (*interpreter).chat))

func (s *interpreter) run(ctx context.Context, in *script) (*row, error) {
	h := &handler{interpreter: s, progress: proto.CloneOf(in)}
	if err := h.runScript(ctx); err != nil {
		return nil, err
	}
	return &row{Data: h.progress.GetNotes(), Child: h.lastRead}, nil
}

func (s *interpreter) post(ctx context.Context, in *script) (*emptypb.Empty, error) {
	_, err := s.run(ctx, in)
	return new(emptypb.Empty), err
}

func (s *interpreter) serve(stream grpc.ServerStream) error {
	h := &handler{interpreter: s, stream: stream, progress: new(script)}
	if resumed := understudy.StreamState(stream.Context(), h.progress); !resumed {
		if err := stream.RecvMsg(h.progress); err != nil {
			return err
		}
	}
	return h.runScript(stream.Context())
}

func (s *interpreter) chat(stream grpc.ServerStream) error {
	h := &handler{interpreter: s, stream: stream, progress: new(script)}
	understudy.StreamState(stream.Context(), h.progress)
	for {
		if err := h.runScript(stream.Context()); err != nil {
			return err
		}

		next := new(script)
		err := stream.RecvMsg(next)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		h.progress.Ops = next.GetOps()
	}
}

func (s *interpreter) fire(ctx context.Context, key understudy.Path) error {
	stored := new(script)
	if s.own == nil {
		stored, _ = timerScripts.Get(ctx, understudy.Path(scriptKey(string(key))))
	} else if err := proto.Unmarshal(s.own.GetEntries()["timer "+strconv.Quote(string(key))].GetData(),
		stored); err != nil {
		return err
	}

	_, err := s.run(ctx, stored)
	return err
}

// storeScript sets what the timers of a key do.
func (s *interpreter) storeScript(ctx context.Context, key string, ops []*op) {
	if s.own == nil {
		timerScripts.Put(ctx, understudy.Path(scriptKey(key)), &script{Ops: ops})
		return
	}
	s.own.Entries["timer "+strconv.Quote(key)] = &row{Data: encode(&script{Ops: ops})}
}

func scriptKey(timerKey string) string {
	if timerKey == "" {
		return "group"
	}
	return timerKey
}

// encode returns the same bytes for equal messages.
func encode(m proto.Message) []byte {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		panic(err)
	}
	return b
}

// Snapshot implements replica.Snapshotter.
func (s *interpreter) Snapshot() (func(io.Writer) error, error) {
	b := encode(s.own)
	return func(w io.Writer) error {
		_, err := w.Write(b)
		return err
	}, nil
}

// Restore implements replica.Snapshotter.
func (s *interpreter) Restore(r io.Reader) error {
	b, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	clear(s.own.GetEntries())
	return proto.UnmarshalOptions{Merge: true}.Unmarshal(b, s.own)
}

// ApplyWrite implements replica.WriteApplier.
func (s *interpreter) ApplyWrite(write []byte) error {
	s.own.Entries[fmt.Sprint("write ", len(s.own.GetEntries()))] = &row{Text: strconv.Quote(string(write))}
	return nil
}

func newInterpreter(kind stateKind, callee *grpc.ClientConn) *interpreter {
	s := &interpreter{callee: callee}
	if kind != inTables {
		s.own = &row{Entries: map[string]*row{}}
	}
	return s
}

func (s *interpreter) register(r grpc.ServiceRegistrar) {
	r.RegisterService(&interpreterDesc, s)
	if s.own != nil || s.hasEnv {
		s.env = replica.NewEnv(r)
	}
	if s.own != nil {
		replica.RegisterTimers(r, timers[plainTimer].Handle(s.fire), timers[leaseTimer].Handle(s.fire))
	}
}

// declarations returns those of the latest release, or of the one before it.
func (s *interpreter) declarations(isLatest bool) []understudy.Declaration {
	all := []understudy.Declaration{rowTables[plainTable], rowTables[indexedTable], rowTables[oddTable], timerScripts,
		topics[shortTopic], topics[longTopic], timers[plainTimer].Handle(s.fire), timers[leaseTimer].Handle(s.fire),
		indexes[0].Index}
	if s.hasTasks {
		all = append(all, s.taskDeclarations()...)
	}
	if s.hasViews {
		all = append(all, viewDeclarations...)
	}
	if !isLatest {
		return all
	}

	for _, x := range indexes[1 : len(indexes)-1] {
		all = append(all, x.Index)
	}
	table := rowTables[indexedTable]
	return append(all, table.Migrate(setFlags, func(ctx context.Context, key understudy.Path, r *row) error {
		r.Flag = true
		table.Put(ctx, key, r)
		return nil
	}))
}

// options returns the options of the latest release, or of the one before it.
func (p program) options(isLatest bool) []replica.Option {
	options := []replica.Option{replica.WithStockClients(),
		replica.WithPrincipal(userOf), replica.WithIncomingMetadata("note")}
	if p.kind != inReplayLog {
		options = append(options, replica.WithPrimaryOnly(interpreterPrefix+"Decide", interpreterPrefix+"Settle"))
	}
	if p.misuses {
		options = append(options, replica.WithReplicatedUnaryInterceptor(misuseHandler))
	}
	if p.kind != inTables || p.hasEnv {
		return options
	}

	keys := map[string]string{
		"Run": "keys...", "Claim": "keys...", "Finish": "keys...", "Decide": "keys...", "Post": "keys...",
		"Named": "name", "Joined": "name/number/id", "Rekeyed": "name", "Nested": "ops.row.signed",
		"Serve": "name...", "Work": "name...", "Chat": "room",
	}
	if isLatest {
		keys["Rekeyed"] = "keys..."
	}
	for method, key := range keys {
		options = append(options, replica.WithKey(interpreterPrefix+method, key))
	}
	return append(options, replica.WithReserve(replica.ReserveClaiming, interpreterPrefix+"Claim"),
		replica.WithReserve(replica.ReserveFinishing, interpreterPrefix+"Finish", interpreterPrefix+"Work"))
}
