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
	return m.checkGroup(group)
}

// Asks is the question to another replica whether it hears the primary of an epoch.
func (m *Member) PreVoteRequest(epoch uint64) *pb.PreVoteRequest {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &pb.PreVoteRequest{Group: m.group, Epoch: epoch, StoreVersion: m.storeVersion()}
}

// Hears says whether this replica hears the primary of an epoch: the primary hears itself.
func (m *Member) PreVote(req *pb.PreVoteRequest) *pb.PreVoteResponse {
	m.mu.Lock()
	defer m.mu.Unlock()
	resp := &pb.PreVoteResponse{
		Incarnation: m.Self.Incarnation, Replica: m.Self.Name, AcknowledgedEpoch: uint64(m.role.epoch()),
		TakingOver: m.takeover() != nil, Quarantined: m.Quarantined(),
	}
	if m.group == 0 || req.GetGroup() != m.group {
		// A replica without state still knows what its process has seen of the store.
		if known := m.Store.Known(); known.Group != 0 && known.Group == req.GetGroup() {
			resp.StoreVersion = storeVersionToProto(known)
		}
		return resp
	}
	m.ObserveStoreVersion(req.GetStoreVersion())
	resp.StoreVersion = m.storeVersion()
	bk := m.backup()
	// Set in every epoch, or two recovering replicas could wait for each other.
	resp.LogIncomplete = bk != nil && (bk.mayBeIncomplete() || bk.isBehind())
	if req.GetEpoch() != resp.AcknowledgedEpoch {
		return resp
	}
	switch m.role.(type) {
	case *Primary, *Takeover:
		resp.PrimaryConnected = true
	case *backup:
		resp.PrimaryConnected = m.upstream.isConnected(m.Clock())
	}
	return resp
}

// Answer tells who was elected all that this backup knows, in chunks, and acknowledges the epoch
// (R9, R12.1).
// A primary that a store from before has elected is told how far the store was seen.
func (m *Member) Prepare(req *pb.PrepareRequest) ([]*pb.PrepareResponse, error) {
	elected := req.GetNewEpoch()
	e := orderstate.Epoch(elected.GetEpoch())
	seen := storeguard.Version{Group: m.group, Epoch: uint64(e), InSyncRevision: elected.GetInSyncRevision()}
	if err := m.Store.CheckElection(seen); err != nil {
		m.Log.Error("refused a primary that a store from before has elected", "primary",
			elected.GetPrimary(), "error", err)
		return []*pb.PrepareResponse{{StoreVersion: m.storeVersion()}}, nil
	}
	m.ObserveStoreVersion(req.GetStoreVersion())
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr := m.primary(); pr != nil && pr.Handover.offered && e > pr.Epoch {
		pr.Handover.stepDown()
	}
	bk := m.backup()
	if bk == nil {
		if e > m.role.epoch() && m.role.history() != nil {
			m.end(ErrDeposed)
		}
		return nil, status.Error(codes.FailedPrecondition, "understudy: this replica isn't a backup")
	}
	known, err := bk.state.Prepare(e)
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	m.knownPrimary = election.Member{Name: elected.GetPrimary(), Incarnation: elected.GetIncarnation()}
	m.fence, bk.start = elected.GetInSyncRevision(), nil
	starts := wire.StartsToProto(bk.state.History().Starts())
	runs, err := bk.m.sealRuns(bk.state.History(), known)
	if m.upstream != nil {
		m.upstream.cancel(errNewEpoch)
	}
	m.notify(changes{state: true})
	if err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	part, size := &pb.PrepareResponse{Starts: starts}, 0
	part.CompactedTo, part.NextOrderNum = uint64(bk.logBase()), uint64(bk.state.Last())+1
	parts := []*pb.PrepareResponse{part}
	for _, r := range runs {
		if size += len(r.GetSealed()); size > wire.ChunkSize && len(part.Order) > 0 {
			part, size = new(pb.PrepareResponse), len(r.GetSealed())
			parts = append(parts, part)
		}
		part.Order = append(part.Order, r)
	}
	part.Done = true
	return parts, nil
}

// Logged is a message of the log, in chunks; none if it isn't there (¶47).
func (m *Member) FetchMessage(id *pb.MessageID) []*pb.LoggedMessage {
	m.mu.Lock()
	defer m.mu.Unlock()
	logged, ok := m.role.history().Lookup(orderstate.MessageID{
		Session: orderstate.Session(id.GetSession()), SeqNum: orderstate.SeqNum(id.GetSeqNum()),
	})
	if !ok {
		return nil
	}
	return splitMessage(loggedMessage(logged))
}

// Snapshot gives a joiner, or a passive backup, the state as of a turn's boundary, no earlier than
// the turn that it asks for. While streaming calls are open whose handlers can't be entered again,
// it waits, and calls waits every second with the name of their method. If who asks isn't patient,
// the primary breaks these calls in the end, and orders a mark (S15).
func (m *Member) Snapshot(
	ctx context.Context, req *pb.FetchCheckpointRequest, onBlocked func(method string) error,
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
		past, err := m.protocolState(e)
		if r.err = err; err == nil {
			r.snapshot, r.err = m.Executor.Snapshot(past)
		}
		return r
	}
	marked := make(chan result, 1)
	for n := 0; ; n++ {
		if err := m.Executor.AcquireTurn(ctx); err != nil {
			return nil, err
		}
		method, _ := m.Executor.NonResumableStreams()
		if method == "" {
			defer m.Executor.ReleaseTurn()
			r := snapshot()
			return r.snapshot, r.err
		}
		if n == 0 {
			defer m.Executor.OnBarrier(func() { marked <- snapshot() })()
			if !req.GetWaitForStreams() {
				m.addBlockedSnapshots(1)
				defer m.addBlockedSnapshots(-1)
			}
		}
		m.Executor.ReleaseTurn()
		select {
		case r := <-marked:
			return r.snapshot, r.err
		case <-time.After(HeartbeatInterval):
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
		if n%10 == 9 {
			if err := onBlocked(method); err != nil {
				return nil, err
			}
		}
	}
}

// errStale refuses a snapshot for who follows another epoch: a transfer begun in an older one
// starts again (R13).
var errEpochChanged = status.Error(codes.Unavailable, "understudy: the epoch has changed")

// isIn says whether what a replica has executed is in the order of an epoch: it leads that, or
// follows it, and knows where it starts.
func inEpoch(r role, e orderstate.Epoch) bool {
	if bk, ok := r.(*backup); ok {
		in, _, ok := bk.state.Acknowledgement()
		return ok && in == e
	}
	pr, ok := r.(*Primary)
	return ok && pr.Epoch == e
}

// awaitExecuted waits until this replica has executed so much, in an epoch.
func (m *Member) awaitExecuted(ctx context.Context, e orderstate.Epoch, minimum orderstate.OrderNum) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	err := m.awaitProgress(ctx, func() bool {
		return m.role.epoch() > e || m.Executor.Executed() >= minimum && inEpoch(m.role, e)
	})
	if err == nil && !inEpoch(m.role, e) {
		err = errEpochChanged
	}
	return err
}

// gives counts the snapshots that wait for streaming calls.
func (m *Member) addBlockedSnapshots(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.blockedSnapshots += n
}

// past is what the protocol knows as of the last executed turn, if that is in an epoch's order. In
// a turn. It takes mu.
func (m *Member) protocolState(e orderstate.Epoch) (executor.ProtocolState, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !inEpoch(m.role, e) {
		return executor.ProtocolState{}, errEpochChanged
	}
	if m.Quarantine.evidence().state != nil {
		return executor.ProtocolState{}, ErrQuarantined
	}
	return m.executedProtocolState(), nil
}

// executedPast returns the protocol state as of the last executed entry. The caller must hold the
// turn and the mutex.
func (m *Member) executedProtocolState() executor.ProtocolState {
	h, executed := m.role.history(), m.Executor.Executed()
	past := executor.ProtocolState{
		Executed: executed, LastTime: h.TimeAt(executed), Starts: h.Starts(), Store: m.storeVersion(),
		Sessions: h.SessionStates(executed), Absent: make(map[orderstate.Session]time.Duration, len(m.clients.absent)),
	}
	now := m.Clock()
	for s, since := range m.clients.absent {
		past.Absent[s] = now - since
	}
	return past
}
