package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/schema"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/idempotency"
	"github.com/understudy-rpc/understudy/replica/internal/slots"
)

// ShardLog is what a ShardAdmin needs from the primary of one epoch.
type ShardLog interface {
	AwaitWritable(ctx context.Context) error
	CheckWritable() error
	AwaitUnforced(ctx context.Context) error
	AwaitStable(ctx context.Context, k orderstate.OrderNum) error
	AbortMovingStreams(slots *slot.Set) error
	RetentionTime() int64
	SharedSchema() *pb.Schema
}

// ShardAdmin implements the calls for slots and dead letters, which admin.proto documents. The
// contexts must end with the primary's epoch.
//
// Each call fences its slots, compares their records with the request, and orders the resulting
// ShardUpdate. It returns once the state that it has observed is durable, even if it changed
// nothing: another caller's update may be in progress.
type ShardAdmin struct {
	m     *Machine
	log   ShardLog
	group string
}

// NewShardAdmin returns the ShardAdmin for the primary of the named group.
func (m *Machine) NewShardAdmin(log ShardLog, group string) *ShardAdmin {
	return &ShardAdmin{m, log, group}
}

var errNotSharded = status.Error(codes.FailedPrecondition,
	"understudy: the group is not a shard; see understudyctl shards init")

// parseSlots validates the slots of a request.
func parseSlots(list []*pb.Slot) (*slot.Set, error) {
	set := new(slot.Set)
	for _, s := range list {
		if s.GetId() >= slot.Count || set.Has(slot.ID(s.GetId())) {
			return nil, status.Errorf(codes.InvalidArgument, "understudy: slot %d is invalid or repeated", s.GetId())
		}
		set.Add(slot.ID(s.GetId()))
	}
	return set, nil
}

// fence calls f while no turn or other call can access the slots.
func (a *ShardAdmin) fence(ctx context.Context, list []*pb.Slot, f func() error) error {
	set, err := parseSlots(list)
	if err != nil {
		return err
	}
	lift, err := a.m.app.locks.Fence(ctx, set)
	if err != nil {
		return err
	}
	defer lift()
	return f()
}

// fenceToWrite is like fence, but first waits until the primary may change the slots.
func (a *ShardAdmin) fenceToWrite(ctx context.Context, list []*pb.Slot, f func() error) error {
	if err := a.log.AwaitWritable(ctx); err != nil {
		return err
	}
	if err := a.log.AwaitUnforced(ctx); err != nil {
		return err
	}
	return a.fence(ctx, list, f)
}

// transition returns the new record of a slot, given the requested and the current one. It returns
// nil to leave the slot unchanged.
type transition func(want *pb.Slot, have slots.Record) (*pb.Slot, error)

// plan applies next to each of the fenced slots.
func (a *ShardAdmin) plan(list []*pb.Slot, next transition) (changed []*pb.Slot, err error) {
	for _, want := range list {
		s, err := next(want, a.m.app.slots.Get(slot.ID(want.GetId())))
		if err != nil {
			return nil, err
		}
		if s != nil {
			changed = append(changed, s)
		}
	}
	return changed, nil
}

// order aborts the streams of the fenced slots that the group will not own, and orders u unless it
// is empty.
func (a *ShardAdmin) order(ctx context.Context, u *pb.ShardUpdate) (orderstate.OrderNum, error) {
	if len(u.GetSlots()) == 0 && u.GetData() == nil {
		return 0, nil
	}
	var leaving slot.Set
	for _, s := range u.GetSlots() {
		if s.GetState() != slots.Owned {
			leaving.Add(slot.ID(s.GetId()))
		}
	}
	if err := a.log.CheckWritable(); err != nil { // the wait for the slots may have been long
		return 0, err
	}
	if err := a.log.AbortMovingStreams(&leaving); err != nil {
		return 0, err
	}
	return a.m.Propose(ctx, &pb.Command{Kind: &pb.Command_Shard{Shard: u}})
}

// update performs a call that consists of one transition of each slot.
func (a *ShardAdmin) update(ctx context.Context, list []*pb.Slot, check func() error, next transition) error {
	err := a.fenceToWrite(ctx, list, func() error {
		if err := check(); err != nil {
			return err
		}
		changed, err := a.plan(list, next)
		if err == nil {
			_, err = a.order(ctx, &pb.ShardUpdate{Slots: changed})
		}
		return err
	})
	if err != nil {
		return err
	}
	return a.awaitDurable(ctx)
}

// awaitDurable waits until all updates so far are durable.
func (a *ShardAdmin) awaitDurable(ctx context.Context) error {
	return a.log.AwaitStable(ctx, orderstate.OrderNum(a.m.shardUpdated.Load()))
}

func (a *ShardAdmin) checkSharded() error {
	if a.m.app.owned() == nil {
		return errNotSharded
	}
	return nil
}

func withState(s *pb.Slot, state pb.SlotState, to string) *pb.Slot {
	return &pb.Slot{Id: s.GetId(), Generation: s.GetGeneration(), State: state, To: to}
}

func errSlotState(code codes.Code, action string, want *pb.Slot, have slots.Record) error {
	return status.Errorf(code, "understudy: cannot %s slot %d at generation %d: it is %v at generation %d",
		action, want.GetId(), want.GetGeneration(), have.State, have.Generation)
}

// Get implements Admin.GetShard.
func (a *ShardAdmin) Get(ctx context.Context, sizes bool) (*pb.GetShardResponse, error) {
	m := a.m
	s := m.app.slots.Snapshot()
	resp := &pb.GetShardResponse{Sharded: s != nil, Slots: s.GetSlots(), HasTables: m.HasTables(),
		OutboxCalls: m.countRows(tables.GroupOutbox), KeylessTimers: m.countRows(tables.GroupTimers)}
	resp.Schema = a.log.SharedSchema()
	for name, method := range m.app.methods {
		if !method.IsKeyed() {
			resp.KeylessMethods = append(resp.KeylessMethods, name)
		} else if method.IsMultiKey() {
			resp.MultiKeyMethods = append(resp.MultiKeyMethods, name)
		}
	}
	slices.Sort(resp.KeylessMethods)
	slices.Sort(resp.MultiKeyMethods)
	if sizes && m.HasTables() {
		resp.Sizes, resp.Footprints = m.app.tables.Sizes(), m.app.tables.Footprints()
	}
	state := m.State()
	resp.FreeBytes = new(uint64(max(state.Quota-state.Bytes, 0)))
	return resp, a.awaitDurable(ctx)
}

func (m *Machine) countRows(table string) (n uint64) {
	for range m.rows.All(func(name string) bool { return name == table }) {
		n++
	}
	return n
}

// Adopt implements Admin.AdoptSlots.
func (a *ShardAdmin) Adopt(ctx context.Context, list []*pb.Slot) error {
	check := func() error { return a.checkAdoption(len(list)) }
	return a.update(ctx, list, check, func(want *pb.Slot, have slots.Record) (*pb.Slot, error) {
		switch {
		case want.GetGeneration() == 0:
			return nil, status.Error(codes.InvalidArgument, "understudy: generations start at 1")
		case want.GetGeneration() <= have.Generation:
			return nil, nil
		}
		return withState(want, slots.Owned, ""), nil
	})
}

// checkAdoption returns an error if the group is not a shard and cannot become one with n slots.
func (a *ShardAdmin) checkAdoption(n int) error {
	switch {
	case !a.m.HasTables():
		return status.Error(codes.FailedPrecondition, "understudy: only a service with replica.Tables can be sharded")
	case a.checkSharded() == nil:
		return nil
	case n != slot.Count:
		return status.Error(codes.FailedPrecondition,
			"understudy: an unsharded group has data in any slot, so it must adopt all of them")
	}
	for row := range a.m.rows.All(tables.IsTimerTable) {
		if keys := toStrings(tables.DecodeTimer(row.Value).GetKeys()); keys != nil {
			if _, err := slot.OfKeys(keys); err != nil {
				return status.Errorf(codes.FailedPrecondition, "%s; %s",
					status.Convert(err).Message(), timerRemedy(row))
			}
		}
	}
	return nil
}

// timerRemedy tells an operator how to get rid of a timer.
func timerRemedy(row tables.Row) string {
	if tables.DecodeTimer(row.Value).GetDead() {
		return fmt.Sprintf("retry or discard the timer %q in %s with understudyctl dead-letters", row.Key, row.Table)
	}
	return fmt.Sprintf("wait until the timer %q in %s has fired", row.Key, row.Table)
}

// Release implements Admin.ReleaseSlots.
func (a *ShardAdmin) Release(ctx context.Context, list []*pb.Slot, to string, target *pb.Schema) error {
	if to == a.group {
		return status.Error(codes.InvalidArgument, "understudy: a group cannot release slots to itself")
	}
	var refusal error
	check := func() error {
		if target != nil {
			refusal = checkMove(codes.FailedPrecondition, a.log.SharedSchema(), target)
		}
		return a.checkRelease()
	}
	set, err := parseSlots(list)
	if err != nil {
		return err
	}
	// A ticket cannot move. Its call may need a key of these slots, so wait for it before the
	// fence.
	resume, err := a.m.sender().Pause(ctx, func(row tables.Row, _ string) bool {
		return !tables.IsGroupTable(row.Table) && set.Has(slot.Of(row.Key))
	})
	if err != nil {
		return err
	}
	defer resume()
	return a.update(ctx, list, check, func(want *pb.Slot, have slots.Record) (*pb.Slot, error) {
		isNext := want.GetGeneration() > 0 && have.Generation == want.GetGeneration()-1
		switch {
		case have.State == slots.Owned && isNext:
			return withState(want, slots.Released, to), refusal
		case have.State == slots.Released && have.Generation == want.GetGeneration() && have.To == to:
			return nil, nil
		}
		return nil, errSlotState(codes.Aborted, "release", want, have)
	})
}

// checkRelease returns an error if the group is not a shard, or has all slots and a timer that
// needs them all. Every scan of that timer would fail.
func (a *ShardAdmin) checkRelease() error {
	if err := a.checkSharded(); err != nil || a.m.app.owned().Len() < slot.Count {
		return err
	}
	for row := range a.m.rows.All(func(table string) bool { return table == tables.GroupTimers }) {
		if !tables.DecodeTimer(row.Value).GetGroupScope() {
			return status.Errorf(codes.FailedPrecondition, "understudy: timer %q has the empty key and expects the "+
				"whole service; set it again in a call that names the group, or %s", row.Key, timerRemedy(row))
		}
	}
	return nil
}

// checkMove returns an error with the given code unless rows may move between two groups.
func checkMove(code codes.Code, source, target *pb.Schema) error {
	if err := schema.CheckMove(source, target); err != nil {
		return status.Errorf(code, "understudy: slots cannot move between these schemas: %v; "+
			"deploy one release to both groups, and wait for its migrations", err)
	}
	return nil
}

// Drop implements Admin.DropSlots.
func (a *ShardAdmin) Drop(ctx context.Context, list []*pb.Slot) error {
	return a.update(ctx, list, a.checkSharded, func(want *pb.Slot, have slots.Record) (*pb.Slot, error) {
		switch {
		case have.Generation != want.GetGeneration():
		case have.State == slots.Released, have.State == slots.Suspended:
			return withState(want, slots.Absent, have.To), nil
		case have.State == slots.Receiving && want.GetTo() != "":
			return withState(want, slots.Absent, want.GetTo()), nil
		}
		return nil, nil
	})
}

// PauseOutbox implements Admin.PauseOutbox. It calls respond until that fails.
func (a *ShardAdmin) PauseOutbox(ctx context.Context, respond func() error) error {
	resume, err := a.m.sender().Pause(ctx, func(_ tables.Row, target string) bool {
		return a.m.app.isOwnService(target)
	})
	if err != nil {
		return err
	}
	defer resume()
	for err == nil {
		if err = a.awaitDurable(ctx); err == nil { // the lease rules out a successor that delivers
			err = respond()
		}
	}
	return err
}

// SuspendSlots makes a new primary that may have lost a move stop serving its slots. It does not
// wait for parked turns, which need the primary to serve.
func (m *Machine) SuspendSlots(ctx context.Context) (suspendedSlots int, err error) {
	list := m.app.slots.Suspensions()
	if len(list) > 0 {
		_, err = m.Propose(ctx, &pb.Command{Kind: &pb.Command_Shard{Shard: &pb.ShardUpdate{Slots: list}}})
	}
	return len(list), err
}

// Export implements Admin.ExportSlots.
func (a *ShardAdmin) Export(ctx context.Context, list []*pb.Slot, send func(*pb.SlotChunk) error) error {
	m, w := a.m, chunkWriter{send: send}
	var write func()
	err := a.fence(ctx, list, func() (err error) {
		w.chunk.Slots, err = a.plan(list, func(want *pb.Slot, have slots.Record) (*pb.Slot, error) {
			if have.State != slots.Released || have.Generation != want.GetGeneration() {
				return nil, errSlotState(codes.Aborted, "export", want, have)
			}
			return withState(want, slots.Released, have.To), nil
		})
		if err = cmp.Or(a.checkSharded(), err); err == nil {
			set, _ := parseSlots(list)
			w.chunk.Schema = a.log.SharedSchema()
			write = m.captureSlots(set, a.log.RetentionTime(), &w)
		}
		return err
	})
	if err == nil {
		err = a.awaitDurable(ctx)
	}
	if err != nil {
		return err
	}
	write()
	w.flush(true)
	return w.err
}

// captureSlots returns a function that writes the current data of slots to w. now is the retention
// time.
func (m *Machine) captureSlots(set *slot.Set, now int64, w *chunkWriter) (write func()) {
	rows, calls := m.app.tables.Export(set), m.idempotent.Export(set)
	return func() {
		for row := range rows {
			if w.reserve(len(row)); w.err != nil {
				return
			}
			w.data.Rows = append(w.data.Rows, row...)
		}
		for _, call := range idempotency.ToProto(calls) {
			call.Time -= now
			w.reserve(proto.Size(call) + 8)
			w.data.IdempotentCalls = append(w.data.IdempotentCalls, call)
		}
	}
}

// maxChunk limits SlotChunk.data. A chunk exceeds wire.ChunkSize only if it holds a single row.
const maxChunk = tables.MaxValue + wire.ChunkSize

// chunkWriter divides the data of an export into chunks.
type chunkWriter struct {
	send  func(*pb.SlotChunk) error
	chunk pb.SlotChunk // the index, the slots and the schema of the next chunk
	data  pb.SlotData
	size  int
	err   error // the first error of send
}

// reserve makes room in w.data for an item of the given size.
func (w *chunkWriter) reserve(size int) {
	if w.size > 0 && w.size+size > wire.ChunkSize {
		w.flush(false)
	}
	w.size += size
}

func (w *chunkWriter) flush(last bool) {
	data, err := Marshal(&w.data)
	if w.err = cmp.Or(w.err, err); w.err == nil {
		w.err = w.send(&pb.SlotChunk{Index: w.chunk.Index, Slots: w.chunk.Slots, Schema: w.chunk.Schema, Data: data,
			Last: last})
	}
	w.chunk.Index, w.chunk.Slots, w.chunk.Schema, w.size = w.chunk.Index+1, nil, nil, 0
	w.data.Reset()
}

// Install implements Admin.InstallSlots. recv returns the chunks that follow first.
//
// All entries of one call are ordered in one epoch. A log that has the last, which makes the group
// the owner, therefore has all the data.
func (a *ShardAdmin) Install(ctx context.Context, first *pb.SlotChunk, recv func() (*pb.SlotChunk, error)) error {
	in := &installation{ShardAdmin: a, source: first.GetSchema()}
	if err := a.fenceToWrite(ctx, first.GetSlots(), func() error { return in.begin(ctx, first) }); err != nil {
		return err
	}
	for chunk, previous := first, in.began; len(in.slots) > 0 && !chunk.GetLast(); {
		var err error
		if chunk, err = recv(); errors.Is(err, io.EOF) {
			return errChunk(errors.New("the last one is missing"))
		} else if err != nil {
			return err
		}
		data, err := in.decode(chunk)
		if err == nil {
			err = a.log.AwaitStable(ctx, previous) // bounds the unacknowledged part of the log
		}
		if err == nil {
			previous, err = in.proceed(ctx, &pb.ShardUpdate{Data: data})
		}
		if err != nil {
			return err
		}
	}
	installed := new(pb.ShardUpdate)
	for _, s := range in.slots {
		installed.Slots = append(installed.Slots, withState(s, slots.Owned, ""))
	}
	if _, err := in.proceed(ctx, installed); err != nil {
		return err
	}
	return a.awaitDurable(ctx)
}

// installation is the state of one call of Install.
type installation struct {
	*ShardAdmin
	source *pb.Schema          // the schema record of the rows
	slots  []*pb.Slot          // those that are not installed yet
	began  orderstate.OrderNum // the entry that made them RECEIVING
	index  uint64              // of the next chunk
}

// begin discards the data of any earlier attempt and stores the first chunk.
func (in *installation) begin(ctx context.Context, first *pb.SlotChunk) (err error) {
	in.slots, err = in.plan(first.GetSlots(), func(want *pb.Slot, have slots.Record) (*pb.Slot, error) {
		isRepeated := have.Generation > want.GetGeneration() ||
			have.Generation == want.GetGeneration() && have.State != slots.Receiving
		switch {
		case want.GetTo() != in.group:
			return nil, status.Errorf(codes.InvalidArgument, "understudy: slot %d was released to %q, not to %q",
				want.GetId(), want.GetTo(), in.group)
		case isRepeated:
			return nil, nil
		case have.State == slots.Owned:
			return nil, errSlotState(codes.FailedPrecondition, "install", want, have)
		}
		return withState(want, slots.Receiving, ""), nil
	})
	if err = cmp.Or(in.checkSharded(), err, in.checkSchema()); err != nil {
		return err
	}
	data, err := in.decode(first)
	if err == nil && len(in.slots) > 0 { // the rows may have fields that this group has never stored
		err = in.m.mergeSchema(ctx, schema.Merge(in.source, in.m.app.Release()))
	}
	if err == nil && len(in.slots) > 0 {
		in.began, err = in.order(ctx, &pb.ShardUpdate{Slots: in.slots, Data: data})
	}
	return err
}

// proceed orders u, unless another call has changed one of the slots since begin.
func (in *installation) proceed(ctx context.Context, u *pb.ShardUpdate) (k orderstate.OrderNum, err error) {
	err = in.fenceToWrite(ctx, in.slots, func() error {
		for _, s := range in.slots {
			if in.m.app.slots.Get(slot.ID(s.GetId())).Entry != in.began {
				return status.Errorf(codes.Aborted, "understudy: another call has taken over slot %d", s.GetId())
			}
		}
		if err = in.checkSchema(); err == nil {
			k, err = in.order(ctx, u)
		}
		return err
	})
	return k, err
}

// checkSchema fails if the group cannot use the rows, also if it has started a migration since
// begin. The slots must be fenced, which keeps one from starting.
func (in *installation) checkSchema() error {
	if len(in.slots) == 0 {
		return nil
	}
	return checkMove(codes.Unavailable, in.source, in.log.SharedSchema())
}

func errChunk(err error) error {
	return status.Errorf(codes.InvalidArgument, "understudy: invalid chunk of slot data: %v", err)
}

// decode validates the next chunk, and returns the data that belongs to in.slots.
func (in *installation) decode(chunk *pb.SlotChunk) (*pb.SlotData, error) {
	if chunk.GetIndex() != in.index || len(chunk.GetData()) > maxChunk {
		return nil, errChunk(fmt.Errorf("got number %d with %d bytes, want number %d with at most %d",
			chunk.GetIndex(), len(chunk.GetData()), in.index, maxChunk))
	}
	in.index++
	var all pb.SlotData
	if err := proto.Unmarshal(chunk.GetData(), &all); err != nil {
		return nil, errChunk(err)
	}
	set, _ := parseSlots(in.slots)
	rows, rowsErr := tables.Filter(all.GetRows(), set)
	calls, callsErr := idempotency.FromProto(all.GetIdempotentCalls())
	if err := cmp.Or(rowsErr, callsErr, in.m.app.tables.Check(rows)); err != nil {
		return nil, errChunk(err)
	}
	calls = slices.DeleteFunc(calls, func(r *idempotency.Row) bool { return !r.IsIn(set) })
	data := &pb.SlotData{Rows: rows, IdempotentCalls: idempotency.ToProto(calls)}
	now := in.log.RetentionTime()
	for _, call := range data.GetIdempotentCalls() {
		call.Time = now + min(call.GetTime(), 0) // a later time would evict other records too early
	}
	return data, nil
}
