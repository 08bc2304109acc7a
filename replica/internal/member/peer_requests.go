package member

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/storeguard"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// This file has what a member answers to the other replicas.

// CheckGroup returns an error unless this replica has the state of the given group. It must succeed
// before a request of a peer is served.
func (m *Member) CheckGroup(group uint64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.isOf(group)
}

// Asks is the question to another replica whether it hears the primary of an epoch.
func (m *Member) Asks(epoch uint64) *pb.HearsRequest {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &pb.HearsRequest{Group: m.group, Epoch: epoch, Mark: m.mark()}
}

// Hears says whether this replica hears the primary of an epoch: the primary hears itself.
func (m *Member) Hears(req *pb.HearsRequest) *pb.HearsResponse {
	m.mu.Lock()
	defer m.mu.Unlock()
	resp := &pb.HearsResponse{
		Incarnation: m.Self.Incarnation, Replica: m.Self.Name, AcknowledgedEpoch: uint64(m.role.epoch()),
		TakesOver: m.takingOver() != nil, Quarantined: m.Quarantined(),
	}
	if m.group == 0 || req.GetGroup() != m.group {
		// A replica without state still knows what its process has seen of the store.
		if known := m.Store.Known(); known.Group != 0 && known.Group == req.GetGroup() {
			resp.Mark = markToProto(known)
		}
		return resp
	}
	m.Learn(req.GetMark())
	resp.Mark = m.mark()
	f := m.following()
	// Set in every epoch, or two recovering replicas could wait for each other.
	resp.MayLack = f != nil && (f.mayLack() || f.isBehind())
	if req.GetEpoch() != resp.AcknowledgedEpoch {
		return resp
	}
	switch m.role.(type) {
	case *Leading, *TakingOver:
		resp.Hears = true
	case *following:
		resp.Hears = m.upstream.hears(m.Clock())
	}
	return resp
}

// Answer tells who was elected all that this backup knows, in chunks, and acknowledges the epoch
// (R9, R12.1).
// A primary that a store from before has elected is told how far the store was seen.
func (m *Member) Answer(req *pb.AnswerRequest) ([]*pb.AnswerResponse, error) {
	elected := req.GetNewEpoch()
	e := orderstate.Epoch(elected.GetEpoch())
	seen := storeguard.Mark{Group: m.group, Epoch: uint64(e), Fence: elected.GetFence()}
	if err := m.Store.JudgeMark(seen); err != nil {
		m.Log.Error("refused a primary that a store from before has elected", "primary",
			elected.GetPrimary(), "error", err)
		return []*pb.AnswerResponse{{Mark: m.mark()}}, nil
	}
	m.Learn(req.GetMark())
	m.mu.Lock()
	defer m.mu.Unlock()
	if l := m.leading(); l != nil && l.Succession.offers && e > l.Epoch {
		l.Succession.deposed()
	}
	f := m.following()
	if f == nil {
		if e > m.role.epoch() && m.role.history() != nil {
			m.end(ErrDeposed)
		}
		return nil, status.Error(codes.FailedPrecondition, "understudy: this replica isn't a backup")
	}
	known, err := f.backup.Answer(e)
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	m.leader = election.Member{Name: elected.GetPrimary(), Incarnation: elected.GetIncarnation()}
	m.fence, f.start = elected.GetFence(), nil
	starts := wire.StartsToProto(f.backup.History().Starts())
	runs, err := f.m.runsOf(f.backup.History(), known)
	if m.upstream != nil {
		m.upstream.cut(errNewEpoch)
	}
	m.after(moved{rare: true})
	if err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	part, size := &pb.AnswerResponse{Starts: starts}, 0
	part.HasUpTo, part.LacksFrom = uint64(f.logBase()), uint64(f.backup.Last())+1
	parts := []*pb.AnswerResponse{part}
	for _, r := range runs {
		if size += len(r.GetSealed()); size > wire.ChunkSize && len(part.Order) > 0 {
			part, size = new(pb.AnswerResponse), len(r.GetSealed())
			parts = append(parts, part)
		}
		part.Order = append(part.Order, r)
	}
	part.Done = true
	return parts, nil
}

// Logged is a message of the log, in chunks; none if it isn't there (¶47).
func (m *Member) Logged(id *pb.MessageID) []*pb.LoggedMessage {
	m.mu.Lock()
	defer m.mu.Unlock()
	logged, ok := m.role.history().Has(orderstate.MessageID{
		Session: orderstate.Session(id.GetSession()), SeqNum: orderstate.SeqNum(id.GetSeqNum()),
	})
	if !ok {
		return nil
	}
	return chunked(loggedMessage(logged))
}

// Snapshot gives a joiner, or a passive backup, the state as of a turn's boundary, no earlier than
// the turn that it asks for. While streaming calls are open whose handlers can't be entered again,
// it waits, and calls waits every second with the name of their method. If who asks isn't patient,
// the primary breaks these calls in the end, and orders a mark (S15).
func (m *Member) Snapshot(
	ctx context.Context, req *pb.SnapshotRequest, waits func(method string) error,
) (*executor.Snapshot, error) {
	e := orderstate.Epoch(req.GetEpoch())
	m.recordSnapshotRequest(req)
	if err := m.awaitExecuted(ctx, e, orderstate.OrderNum(req.GetExecutedAtLeast())); err != nil {
		return nil, err
	}
	type result struct {
		snapshot *executor.Snapshot
		err      error
	}
	snapshot := func() (r result) {
		past, err := m.past(e)
		if r.err = err; err == nil {
			r.snapshot, r.err = m.Machine.Snapshot(past)
		}
		return r
	}
	marked := make(chan result, 1)
	for n := 0; ; n++ {
		if err := m.Machine.Take(ctx); err != nil {
			return nil, err
		}
		method, _ := m.Machine.Stays()
		if method == "" {
			defer m.Machine.End()
			r := snapshot()
			return r.snapshot, r.err
		}
		if n == 0 {
			defer m.Machine.AtMark(func() { marked <- snapshot() })()
			if !req.GetPatient() {
				m.gives(1)
				defer m.gives(-1)
			}
		}
		m.Machine.End()
		select {
		case r := <-marked:
			return r.snapshot, r.err
		case <-time.After(Heartbeat):
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
		if n%10 == 9 {
			if err := waits(method); err != nil {
				return nil, err
			}
		}
	}
}

// errStale refuses a snapshot for who follows another epoch: a transfer begun in an older one
// starts again (R13).
var errStale = status.Error(codes.Unavailable, "understudy: the epoch has changed")

// isIn says whether what a replica has executed is in the order of an epoch: it leads that, or
// follows it, and knows where it starts.
func isIn(r role, e orderstate.Epoch) bool {
	if f, ok := r.(*following); ok {
		in, _, ok := f.backup.Acknowledgement()
		return ok && in == e
	}
	l, ok := r.(*Leading)
	return ok && l.Epoch == e
}

// awaitExecuted waits until this replica has executed so much, in an epoch.
func (m *Member) awaitExecuted(ctx context.Context, e orderstate.Epoch, least orderstate.OrderNum) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	err := m.awaitProgress(ctx, func() bool {
		return m.role.epoch() > e || m.Machine.Executed() >= least && isIn(m.role, e)
	})
	if err == nil && !isIn(m.role, e) {
		err = errStale
	}
	return err
}

// gives counts the snapshots that wait for streaming calls.
func (m *Member) gives(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.giving += n
}

// past is what the protocol knows as of the last executed turn, if that is in an epoch's order. In
// a turn. It takes mu.
func (m *Member) past(e orderstate.Epoch) (executor.Past, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !isIn(m.role, e) {
		return executor.Past{}, errStale
	}
	if m.Quarantine.evidence().state != nil {
		return executor.Past{}, ErrQuarantined
	}
	return m.executedPast(), nil
}

// executedPast returns the protocol state as of the last executed entry. The caller must hold the
// turn and the mutex.
func (m *Member) executedPast() executor.Past {
	h, executed := m.role.history(), m.Machine.Executed()
	past := executor.Past{
		Executed: executed, LastTime: h.TimeAt(executed), Starts: h.Starts(), Store: m.mark(),
		Sessions: h.SessionStates(executed), Absent: make(map[orderstate.Session]time.Duration, len(m.sources.absent)),
	}
	now := m.Clock()
	for s, since := range m.sources.absent {
		past.Absent[s] = now - since
	}
	return past
}
