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

// CheckGroup returns an error unless this replica has the state of the given group. It must succeed
// before a request of a peer is served.
func (m *Member) CheckGroup(group uint64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.checkGroup(group)
}

// PreVoteRequest builds the request that asks a peer whether it can reach the primary of epoch.
func (m *Member) PreVoteRequest(epoch uint64) *pb.PreVoteRequest {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &pb.PreVoteRequest{Group: m.group, Epoch: epoch, StoreVersion: m.storeVersion(),
		Incarnation: m.Self.Incarnation}
}

// PreVote reports whether this replica is, or is connected to, the primary of the requested epoch.
func (m *Member) PreVote(req *pb.PreVoteRequest) *pb.PreVoteResponse {
	m.mu.Lock()
	defer m.mu.Unlock()
	// If an elected member has stopped, the next takeover needs the journals of its peers too.
	_, ended := m.role.(stopped)
	resp := &pb.PreVoteResponse{
		Incarnation: m.Self.Incarnation, Replica: m.Self.Name, AcknowledgedEpoch: uint64(m.role.epoch()),
		TakingOver: ended || m.takeover() != nil,
		Standing:   uint32(m.standing()), // for any epoch, or two recovering replicas could wait for each other
	}
	if m.group == 0 || req.GetGroup() != m.group {
		// Even without the group's state, report the newest etcd version that this process has
		// seen.
		if known := m.Store.Known(); known.Group != 0 && known.Group == req.GetGroup() {
			resp.StoreVersion = storeVersionToProto(known)
		}
		return resp
	}
	m.ObserveStoreVersion(req.GetStoreVersion())
	resp.StoreVersion = m.storeVersion()
	if req.GetEpoch() != resp.AcknowledgedEpoch {
		return resp
	}
	switch m.role.(type) {
	case *Primary, *Takeover:
		resp.PrimaryConnected = true
		m.role.peerSet().extendReconnect(req.GetIncarnation(), m.Clock())
	case *backup:
		resp.PrimaryConnected = m.upstream.isConnected(m.detectorTime()) && !m.shouldReplacePrimary()
	}
	return resp
}

// Prepare acknowledges a new epoch, which fences the old primary, and returns this backup's order
// entries in chunks. If the sender was elected from stale etcd data, Prepare returns only the
// newest known store version.
func (m *Member) Prepare(req *pb.PrepareRequest) ([]*pb.PrepareResponse, error) {
	elected := req.GetNewEpoch()
	e := orderstate.Epoch(elected.GetEpoch())
	seen := storeguard.Version{Group: m.group, Epoch: uint64(e), InSyncRevision: elected.GetInSyncRevision()}
	if err := m.Store.CheckElection(seen); err != nil {
		m.Log.Error("rejected primary elected from stale etcd data; etcd may have been restored from a backup",
			"primary", elected.GetPrimary(), "err", err)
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
		return nil, status.Error(codes.FailedPrecondition, "understudy: this replica is not a backup")
	}
	known, err := bk.state.Prepare(e)
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	m.knownPrimary = election.Member{Name: elected.GetPrimary(), Incarnation: elected.GetIncarnation()}
	m.contact.observePrimary(false, false)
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
	part, size := &pb.PrepareResponse{Starts: starts, Wall: m.Wall().UnixMicro()}, 0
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

// FetchMessage returns a logged request in chunks, or nil if it is not in the log (¶47).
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

// Snapshot captures the state between two turns, at or after the requested entry. While
// non-resumable streaming calls are open it waits, and calls onBlocked with their method once per
// second. Unless req.WaitForStreams is set, the primary eventually aborts those calls and orders a
// checkpoint barrier.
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
	atBarrier := make(chan result, 1)
	for n := 0; ; n++ {
		if err := m.Executor.LockState(ctx); err != nil {
			return nil, err
		}
		method, _ := m.Executor.NonResumableStreams()
		if method == "" {
			defer m.Executor.UnlockState()
			r := snapshot()
			return r.snapshot, r.err
		}
		if n == 0 {
			defer m.Executor.OnBarrier(func() { atBarrier <- snapshot() })()
			if !req.GetWaitForStreams() {
				m.addBlockedSnapshots(1)
				defer m.addBlockedSnapshots(-1)
			}
		}
		m.Executor.UnlockState()
		select {
		case r := <-atBarrier:
			return r.snapshot, r.err
		case <-time.After(PollInterval):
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

// errEpochChanged makes the requester restart a state transfer that began in another epoch.
var errEpochChanged = status.Error(codes.Unavailable, "understudy: the epoch has changed")

// inEpoch reports whether r is the primary of epoch e, or a backup that knows where e starts. Only
// then are its executed entries known to be part of that epoch's log.
func inEpoch(r role, e orderstate.Epoch) bool {
	if bk, ok := r.(*backup); ok {
		in, _, ok := bk.state.Acknowledgement()
		return ok && in == e
	}
	pr, ok := r.(*Primary)
	return ok && pr.Epoch == e
}

// awaitExecuted waits until this replica has executed entry minimum in epoch e. It acquires mu.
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

// addBlockedSnapshots adjusts the number of snapshots that wait for streams. It acquires mu.
func (m *Member) addBlockedSnapshots(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.blockedSnapshots += n
}

// protocolState is like executedProtocolState, but fails outside epoch e and for a quarantined
// state. It acquires mu.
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

// executedProtocolState returns the protocol state as of the last executed entry. The caller must
// hold the state lock and mu.
func (m *Member) executedProtocolState() executor.ProtocolState {
	h, executed := m.role.history(), m.Executor.Executed()
	past := executor.ProtocolState{
		Executed: executed, LastTime: h.TimeAt(executed), Starts: h.Starts(), Store: m.storeVersion(),
		Sessions: h.SessionStates(executed), Absent: make(map[orderstate.Session]time.Duration, len(m.clients.absent)),
		Methods: m.Methods.List(),
	}
	now := m.Clock()
	for s, since := range m.clients.absent {
		past.Absent[s] = now - since
	}
	return past
}
