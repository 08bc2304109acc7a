package member

import (
	"context"
	"fmt"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// recoveryEpoch is the last epoch of a group that is being recovered. It is higher than any elected
// epoch, so other groups accept its nested calls and reject those of former primaries.
const recoveryEpoch = math.MaxInt64

// GroupRecovery replays the journal of a lost group and completes the work that the group left
// unfinished. It implements executor.EffectLog: the group has no primary, so this replica performs
// the side effects whose results are not in the log, under their original idempotency keys.
//
// It appends their results to the old journal. A recovery that is interrupted and repeated reads
// them back; otherwise it would repeat a nested call in a new session, without deduplication.
type GroupRecovery struct {
	executor.EffectLog
	m       *Member
	log     *Recovery
	journal journal.Journal

	// The holder of the turn owns the remaining fields.
	phase context.Context     // scopes the connections to other groups
	turn  orderstate.OrderNum // the entry that waits for a result
	last  orderstate.OrderNum // the newest entry, including results
}

// NewGroupRecovery prepares to recover log, which was read from old. Call it before log.ExecuteAll.
func NewGroupRecovery(log *Recovery, old journal.Journal) *GroupRecovery {
	r := &GroupRecovery{EffectLog: log.m, m: log.m, log: log, journal: old, phase: log.m.ctx}
	log.m.Executor.SetEffectLog(r)
	return r
}

// Finish ends the streaming calls of the old group's clients and returns the library state for
// executor.Machine.Import. Call it after the log has been executed.
func (r *GroupRecovery) Finish(ctx context.Context) (*pb.History, error) {
	m := r.m
	m.mu.Lock()
	h := r.log.backup.History()
	past := executor.ProtocolState{LastTime: h.LastTime(), Sessions: h.SessionStates(h.Last())}
	m.mu.Unlock()

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if err := m.Executor.AcquireTurn(ctx); err != nil {
		return nil, err
	}
	r.phase = ctx // a new context makes the aborted handlers' nested calls open new sessions instead of cached ones
	m.Executor.ReleaseTurn()
	if err := m.Executor.AbortStreams(ctx, recoveryEpoch, past.LastTime); err != nil {
		return nil, err
	}

	if err := m.Executor.AcquireTurn(ctx); err != nil {
		return nil, err
	}
	defer m.Executor.ReleaseTurn()
	past.Executed = m.Executor.Executed()
	return m.Executor.Export(past)
}

// AwaitEffect implements executor.EffectLog. It blocks only while the state is quarantined.
func (r *GroupRecovery) AwaitEffect(ctx context.Context, turns []executor.Entry, _ bool) ([]executor.Entry, error) {
	r.m.mu.Lock()
	defer r.m.mu.Unlock()
	if more := r.m.takeEntries(turns, len(turns)+1, true); len(more) > len(turns) {
		return more, nil
	}
	if r.m.await(ctx, func() bool { return !r.m.Quarantined() }) != nil || r.m.ctx.Err() != nil {
		return turns, r.m.effectWaitError(ctx)
	}
	for _, e := range turns {
		if r.last = e.OrderNum; e.Kind != orderstate.EffectResult {
			r.turn = e.OrderNum
		}
	}
	saved := r.log.results
	if i := slices.IndexFunc(saved, func(s *pb.RecoveryResult) bool { return s.GetTurn() == uint64(r.turn) }); i >= 0 {
		turns = append(turns, r.nextEntry(saved[i].GetEffectResult()))
		r.log.results = saved[i+1:]
	}
	return turns, nil
}

// OrderEffect implements executor.EffectLog. It returns when the result is durable.
func (r *GroupRecovery) OrderEffect(outcome []byte) (executor.Entry, error) {
	record, err := proto.Marshal(&pb.JournalRecord{RecoveryResult: &pb.RecoveryResult{Turn: uint64(r.turn),
		EffectResult: outcome}})
	if err == nil {
		n := r.journal.Append(record)
		r.journal.RequestSync()
		_, err = r.journal.WaitDurable(r.m.ctx, n-1)
	}
	if err != nil {
		r.m.end(fmt.Errorf("replica: WithRecoverFrom: %w", err))
		return executor.Entry{}, ErrNotPrimary
	}
	return r.nextEntry(outcome), nil
}

// nextEntry assigns the next order number to a result.
func (r *GroupRecovery) nextEntry(outcome []byte) executor.Entry {
	r.last++
	o := orderstate.OrderInfo{OrderNum: r.last, Session: orderstate.Session(r.last), Kind: orderstate.EffectResult}
	return executor.Entry{
		Ordered: orderstate.Ordered{OrderInfo: o, Epoch: recoveryEpoch},
		Logged:  r.m.Message(o.Message(), 0, "", outcome),
	}
}

// EpochContext implements executor.EffectLog.
func (r *GroupRecovery) EpochContext() (context.Context, uint64) { return r.phase, recoveryEpoch }
