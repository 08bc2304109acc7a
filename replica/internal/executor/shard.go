package executor

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/idempotency"
)

// This file holds the replicated state of a shard: which slots the group owns. The state changes
// only through log entries with a ShardUpdate, which the primary creates in moves.go.

const (
	slotAbsent    = pb.SlotState_SLOT_STATE_UNSPECIFIED
	slotOwned     = pb.SlotState_SLOT_STATE_OWNED
	slotReleased  = pb.SlotState_SLOT_STATE_RELEASED
	slotReceiving = pb.SlotState_SLOT_STATE_RECEIVING
	slotSuspended = pb.SlotState_SLOT_STATE_SUSPENDED
)

// slotTable records the state of each slot. It belongs to the App, because it describes the rows.
// Turns and reads consult tables.DB.Owned, which it keeps up to date.
type slotTable struct {
	mu      sync.Mutex
	records *[slot.Count]slotRecord // nil unless the service is sharded
}

type slotRecord struct {
	state      pb.SlotState
	generation uint64
	to         string

	// The last change on this replica. These fields are not part of a checkpoint.
	entry orderstate.OrderNum
	at    time.Duration
}

func (r slotRecord) toProto(id slot.ID) *pb.Slot {
	return &pb.Slot{Id: uint32(id), Generation: r.generation, State: r.state, To: r.to}
}

func (st *slotTable) get(id slot.ID) slotRecord {
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.records == nil {
		return slotRecord{}
	}
	return st.records[id]
}

// snapshot returns nil unless the service is sharded.
func (st *slotTable) snapshot() *pb.ShardState {
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.records == nil {
		return nil
	}
	s := new(pb.ShardState)
	for id, r := range st.records {
		if r.state != slotAbsent || r.generation != 0 {
			s.Slots = append(s.Slots, r.toProto(slot.ID(id)))
		}
	}
	return s
}

// setSlots makes the service sharded, and replaces the records of slots in entry k. With reset, it
// first clears all records.
func (a *App) setSlots(slots []*pb.Slot, k orderstate.OrderNum, reset bool) {
	st, owned, now := &a.slots, new(slot.Share), a.clock()
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.records == nil || reset {
		st.records = new([slot.Count]slotRecord)
	}
	for _, s := range slots {
		st.records[s.GetId()%slot.Count] = slotRecord{s.GetState(), s.GetGeneration(), s.GetTo(), k, now}
	}
	for id := range st.records {
		if state := st.records[id].state; state == slotOwned {
			owned.Add(slot.ID(id))
		} else if state != slotAbsent {
			owned.Unsettled = true
		}
	}
	a.tables.SetOwned(owned)
}

// restoreShard replaces the records with those of a checkpoint. s is nil if it is not sharded.
func (m *Machine) restoreShard(s *pb.ShardState) {
	if !m.HasTables() {
		return
	}
	if m.idempotent.SetSharded(s != nil); s != nil {
		m.app.setSlots(s.GetSlots(), 0, true)
		return
	}
	m.app.slots.mu.Lock()
	defer m.app.slots.mu.Unlock()
	m.app.slots.records = nil
	m.app.tables.SetOwned(nil)
}

// suspended returns the records that suspend the owned slots of s.
func suspended(s *pb.ShardState) (slots []*pb.Slot) {
	for _, r := range s.GetSlots() {
		if r.GetState() == slotOwned {
			slots = append(slots, &pb.Slot{Id: r.GetId(), Generation: r.GetGeneration(), State: slotSuspended})
		}
	}
	return slots
}

// BootstrapShard prepares the state of a new group, which owns no slot: its data may be older than
// a move. The group is a shard if sharded is set or the state comes from one. The caller must hold
// the turn.
func (m *Machine) BootstrapShard(sharded bool) {
	s := m.app.slots.snapshot()
	if !m.HasTables() || s == nil && !sharded {
		return
	}
	slots := suspended(s)
	if s == nil && m.app.tables.Len()+len(m.timers.list())+len(m.idempotent.Rows()) > 0 {
		for id := range uint32(slot.Count) {
			slots = append(slots, &pb.Slot{Id: id, State: slotSuspended})
		}
	}
	m.app.setSlots(slots, 0, false)
	m.idempotent.SetSharded(true)
}

// IsShardUpdate reports whether the message of an EffectResult entry holds a ShardUpdate.
func IsShardUpdate(result []byte) bool {
	const shardField = 13 // of pb.EffectResult; it is never set together with another
	field, _, _ := protowire.ConsumeTag(result)
	return field == shardField
}

// beginShardUpdate applies the records of entry k. It runs in log order and does not block.
func (m *Machine) beginShardUpdate(k orderstate.OrderNum, u *pb.ShardUpdate) {
	m.markVisible(k) // first, so that a read that observes the change depends on the entry
	m.shardUpdated.Store(uint64(k))
	m.app.setSlots(u.GetSlots(), k, false)
}

// finishShardUpdate changes the data of the slots, which no turn can access, and ends step s.
func (m *Machine) finishShardUpdate(s step, u *pb.ShardUpdate) {
	var cleared, owned slot.Set
	for _, r := range u.GetSlots() {
		switch id := slot.ID(r.GetId() % slot.Count); r.GetState() {
		case slotAbsent, slotReceiving:
			cleared.Add(id)
		case slotOwned:
			owned.Add(id)
		}
	}
	m.idempotent.SetSharded(true)
	if cleared.Len() > 0 {
		m.app.tables.DeleteSlots(&cleared)
		m.timers.deleteSlots(&cleared)
		if len(m.idempotent.Export(&cleared)) > 0 {
			_ = m.steps.awaitSteps(s.orderNum - 1) // fails only if the incarnation has ended
			m.idempotent.DeleteSlots(&cleared)
		}
	}
	if err := m.importData(s.orderNum, u.GetData()); err != nil {
		m.Verify(Result{OrderNum: s.orderNum, Defect: "this replica cannot store the data of a slot: " + err.Error()})
	}
	if len(u.GetSlots()) > 0 {
		m.requeueTimers(&owned)
	}
	m.steps.finish(nil, stepSummary{orderNum: s.orderNum, ended: true})
	m.leaveStep(&s)
}

func (m *Machine) importData(k orderstate.OrderNum, data *pb.SlotData) error {
	rows, err := idempotency.FromProto(data.GetIdempotentCalls())
	if err != nil {
		return err
	}
	m.idempotent.Import(rows, k)
	for i, timer := range data.GetTimers() {
		timer.Number, timer.ScheduledBy = uint64(newTimerID(k, i)), uint64(k)
		_, err := m.timers.keys(timer)
		m.timers.add(timer, err == nil)
	}
	return m.app.tables.Apply(data.GetRows())
}

// movedError is the result of a call for a slot that the group does not own. Only this type sets
// Reply.Moved, so a handler cannot cause a client to repeat a call.
type movedError struct{ slot *pb.Slot }

func (e movedError) Error() string {
	if e.slot.GetState() == slotSuspended {
		return fmt.Sprintf("understudy: slot %d is suspended because its group was restored or recovered; "+
			"see understudyctl shards list", e.slot.GetId())
	}
	return fmt.Sprintf("understudy: this group does not own slot %d", e.slot.GetId())
}

// GRPCStatus returns the status for the client.
func (e movedError) GRPCStatus() *status.Status {
	st, _ := status.New(codes.Unavailable, e.Error()).WithDetails(e.slot) // the primary has validated the name
	return st
}

func isMoved(err error) bool {
	_, ok := err.(movedError)
	return ok
}

// refuseInput ends a stream whose slot the group does not own. Only a stream whose handler has not
// started may be repeated elsewhere. One that is running has outlived the suspension of its slot.
func (t *Turn) refuseInput(st *Stream) {
	if !t.input.opens() {
		st.abort(errSlotMoved)
		return
	}
	st.abort(t.moved)
	st.abandon()
}

// runningIn returns the streams with running handlers whose keys are in the fenced slots.
func (ss *streams) runningIn(slots *slot.Set) (ids []orderstate.MessageID) {
	for _, st := range ss.all() {
		if st.isRunning() && slots.Has(slot.Of(st.runtime.key)) {
			ids = append(ids, st.ID)
		}
	}
	return ids
}

var errSlotMoved = status.Error(codes.Aborted,
	"understudy: stream aborted because its key is moving to another shard; retry the call")

// checkSlot returns InvalidArgument if keys belong to several slots, and a movedError if theirs is
// not in owned. owned is nil unless the service is sharded.
func (a *App) checkSlot(owned *slot.Share, keys []string) error {
	if owned == nil || keys == nil {
		return nil
	}
	id, err := slot.OfKeys(keys)
	if err != nil || owned.Has(id) {
		return err
	}
	return movedError{a.slots.get(id).toProto(id)}
}

// owned returns the slots that the group owns, or nil unless the service is sharded.
func (a *App) owned() *slot.Share {
	if a.tables == nil {
		return nil
	}
	return a.tables.Owned()
}

// OwnedSlots returns the slots that the group owns, which are all unless the service is sharded.
func (a *App) OwnedSlots() *slot.Set {
	if owned := a.owned(); owned != nil {
		return &owned.Set
	}
	return slot.All()
}

// scopeOf returns what the scans of a call with the given metadata must cover.
func scopeOf(caller metadata.MD) slot.Scope {
	if values := caller[wire.GroupKey]; len(values) > 0 {
		return slot.Scope(values[0])
	}
	return ""
}

// ownGroup is the scope of whatever this group owns. Only clients use the name in a scope.
const ownGroup slot.Scope = "."

// checkTimerKeys returns an error unless a timer with the given keys moves together with the rows
// that the turn may write.
func (t *Turn) checkTimerKeys(keys []string) error {
	if t.owned == nil || keys == nil {
		return nil
	}
	id, err := slot.OfKeys(slices.Concat(t.keys, keys))
	if err == nil && t.keys == nil && !t.owned.Has(id) {
		return status.Errorf(codes.FailedPrecondition, "understudy: Schedule: key %q belongs to another shard", keys[0])
	}
	return err
}

// ShardStatus summarizes the slots of a group.
type ShardStatus struct {
	Owned, Released, Receiving, Suspended int
	ReleasedFor                           time.Duration // the longest time since a release
}

// ShardStatus returns nil unless the service is sharded.
func (a *App) ShardStatus() *ShardStatus {
	a.slots.mu.Lock()
	defer a.slots.mu.Unlock()
	if a.slots.records == nil {
		return nil
	}
	s, now := new(ShardStatus), a.clock()
	for i := range a.slots.records {
		switch r := &a.slots.records[i]; r.state {
		case slotOwned:
			s.Owned++
		case slotReleased:
			s.Released, s.ReleasedFor = s.Released+1, max(s.ReleasedFor, now-r.at)
		case slotReceiving:
			s.Receiving++
		case slotSuspended:
			s.Suspended++
		}
	}
	return s
}

func isKeyless(t *pb.Timer) bool { return t.Slot == nil }

// isIn returns a predicate for the timers of slots.
func isIn(slots *slot.Set) func(*pb.Timer) bool {
	return func(t *pb.Timer) bool { return !isKeyless(t) && slots.Has(slot.ID(t.GetSlot()%slot.Count)) }
}

// filter returns the pending timers that match, in no particular order.
func (ts *timers) filter(match func(*pb.Timer) bool) (found []*pb.Timer) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	for _, p := range ts.all {
		if match(p.Timer) {
			found = append(found, p.Timer)
		}
	}
	return found
}

func (ts *timers) deleteSlots(slots *slot.Set) {
	for _, t := range ts.filter(isIn(slots)) {
		ts.remove(t)
	}
}

// requeueTimers undoes the claims on keyless timers and those of slots, which CanFire may have
// refused.
func (m *Machine) requeueTimers(slots *slot.Set) {
	for _, t := range m.timers.filter(func(t *pb.Timer) bool { return isKeyless(t) || isIn(slots)(t) }) {
		if _, err := m.timers.keys(t); err == nil {
			m.ReleaseTimer(t)
		}
	}
}

// CanFire reports whether the primary may order the turn's timer now. If not, the timer was deleted
// with its slot, or stays claimed until the group owns the slot. A keyless timer waits until no
// slot of the group is moving or suspended, because nothing would retry its failed scan.
func (t *Turn) CanFire() bool {
	isPending := t.m.timers.get(timerID(t.timer.GetNumber())) == t.timer
	owned := t.m.app.owned()
	return isPending && (owned == nil || isKeyless(t.timer) && !owned.Unsettled || isIn(&owned.Set)(t.timer))
}
