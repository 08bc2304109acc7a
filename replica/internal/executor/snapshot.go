package executor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/idempotency"
)

// ProtocolState is the replication protocol's state as of an executed entry.
type ProtocolState struct {
	Executed orderstate.OrderNum
	LastTime int64 // orderstate.History.TimeAt
	Starts   []orderstate.Start
	Sessions []orderstate.SessionState
	Absent   map[orderstate.Session]time.Duration // how long each client has been disconnected, or 0
	Store    *pb.StoreVersion                     // the newest store version seen; may be nil
	Methods  []*pb.MethodOptions                  // the options of the replica's methods
}

// Snapshot is a checkpoint that has been captured but not yet written.
type Snapshot struct {
	app        *App
	header     *pb.CheckpointHeader
	idempotent []*idempotency.Row // encoded by Write, because there may be many
	write      func(io.Writer) error
}

// Names under which the watchdog reports the service's Restore and Snapshot methods.
var restoring, snapshotting = "Restore", "Snapshot"

// RestoreTime returns the duration of the latest Restore, or 0.
func (m *Machine) RestoreTime() time.Duration { return time.Duration(m.restoreTime.Load()) }

// InSnapshotOrRestore reports whether the service's Snapshot or Restore method is running.
func (m *Machine) InSnapshotOrRestore() bool {
	name := m.app.Executing()
	return name == snapshotting || name == restoring
}

// Snapshot captures the state. protocol must be as of Executed. The caller must hold the state
// lock.
func (m *Machine) Snapshot(protocol ProtocolState) (*Snapshot, error) {
	h, err := m.replies.header(protocol)
	if err != nil {
		return nil, status.Errorf(codes.Internal, "understudy: encode reply log: %v", err)
	}
	if err = m.saveParked(h); err == nil {
		h.Streams, err = m.streams.states()
	}
	if err != nil {
		return nil, status.Errorf(codes.Internal, "understudy: %v", err)
	}
	_, sums := m.Digests.Newest(false, nil)
	h.Digest, h.StoreVersion, h.Methods = sums[0], protocol.Store, protocol.Methods
	h.Caller, h.SteppedUs = m.caller.Snapshot(), m.stepped.Load()
	h.Timers, h.Shard = m.timers.list(), m.app.slots.snapshot()
	write, err := m.app.snapshot()
	if err != nil {
		return nil, err
	}
	return &Snapshot{app: m.app, header: h, idempotent: m.idempotent.Rows(), write: write}, nil
}

// snapshot calls the service's Snapshot. The caller must hold the state lock.
func (a *App) snapshot() (write func(io.Writer) error, err error) {
	a.turns.setExecuting(&snapshotting)
	err = a.RunIsolated(context.Background(), snapshotting, func() (err error) {
		write, err = a.state.Snapshot()
		return err
	})
	if err == nil && write == nil {
		err = errors.New("returned a nil function and a nil error")
	}
	if err != nil {
		return nil, status.Errorf(codes.Internal, "understudy: Snapshot: %v", err)
	}
	return write, nil
}

// Executed returns the last entry that the snapshot includes.
func (s *Snapshot) Executed() orderstate.OrderNum {
	return orderstate.OrderNum(s.header.GetExecuted())
}

// Write writes the snapshot in checkpoint format. It may run concurrently with later turns.
func (s *Snapshot) Write(w io.Writer) error {
	s.header.IdempotentCalls = idempotency.ToProto(s.idempotent)
	return checkpoint.Write(w, split(s.header), func(w io.Writer) error {
		return s.app.RunIsolated(context.Background(), "writing a snapshot", func() error { return s.write(w) })
	})
}

// SavedState is the executor's part of a decoded checkpoint.
type SavedState struct {
	log        *replyLog
	idempotent []*idempotency.Row
	streams    []*pb.StreamState
	digest     Digest
	caller     *pb.CallerUpdate
	timers     []*pb.Timer
	parked     []*pb.ParkedTurn
	results    [][]byte // of the parked turns
	shard      *pb.ShardState
	stepped    int64
}

// ReadHeader decodes the header of a checkpoint. orderstate.NewHistory checks its consistency.
func ReadHeader(h *pb.CheckpointHeader) (ProtocolState, SavedState, error) {
	protocol := ProtocolState{
		Executed: orderstate.OrderNum(h.GetExecuted()), LastTime: h.GetLastTime(),
		Starts: wire.StartsFromProto(h.GetStarts()), Absent: map[orderstate.Session]time.Duration{},
		Store: h.GetStoreVersion(), Methods: h.GetMethods(),
	}
	log := newReplyLog(budget.Unbounded())
	index := make(map[orderstate.Session]int, len(h.GetSessions()))
	for _, p := range h.GetSessions() {
		n := orderstate.Session(p.GetSession())
		if len(p.GetNonce()) != len(orderstate.Nonce{}) {
			return protocol, SavedState{}, fmt.Errorf("replica: checkpoint: session %d has an invalid %d-byte nonce", n,
				len(p.GetNonce()))
		}
		index[n] = len(protocol.Sessions)
		protocol.Sessions = append(protocol.Sessions, orderstate.SessionState{
			Session: n, Nonce: orderstate.Nonce(p.GetNonce()), AnsweredUpTo: orderstate.SeqNum(p.GetAnsweredUpTo()),
			Ordered: map[orderstate.SeqNum]orderstate.OrderNum{},
		})
		protocol.Absent[n] = time.Duration(min(p.GetAbsentUs(), maxAbsentUs)) * time.Microsecond
		log.open(n, orderstate.Nonce(p.GetNonce())).compactedTo = orderstate.SeqNum(p.GetAnsweredUpTo())
	}
	for _, p := range h.GetReplies() {
		n, q := orderstate.Session(p.GetSession()), orderstate.SeqNum(p.GetSeqNum())
		i, known := index[n]
		if !known {
			return protocol, SavedState{}, fmt.Errorf("replica: checkpoint: reply for unknown session %d", n)
		}
		r, err := replyFromProto(p)
		if err != nil {
			return protocol, SavedState{}, err
		}
		protocol.Sessions[i].Ordered[q] = r.OrderNum
		log.store(log.sessions[n], q, r)
	}
	if err := log.expired.fromProto(h.GetExpiredSessions()); err != nil {
		return protocol, SavedState{}, err
	}
	idempotent, err := idempotency.FromProto(h.GetIdempotentCalls())
	if err != nil {
		return protocol, SavedState{}, err
	}
	return protocol, SavedState{log, idempotent, h.GetStreams(), decodeDigest(h.GetDigest()), h.GetCaller(),
		h.GetTimers(), h.GetParkedTurns(), h.GetParkedResults(), h.GetShard(), h.GetSteppedUs()}, nil
}

// maxAbsentUs clamps decoded durations. It exceeds the session timeout.
const maxAbsentUs = uint64(24 * time.Hour / time.Microsecond)

// Restore replaces the state of the service and of the machine with a checkpoint. After an error
// other than ErrReplayFailed, nothing may be executed until a later Restore succeeds. The caller
// must hold the state lock.
func (m *Machine) Restore(secret []byte, executed orderstate.OrderNum, saved SavedState, state io.Reader) error {
	began := m.app.clock()
	defer func() { m.restoreTime.Store(int64(m.app.clock() - began)) }()
	first, second := m.endHandlers, func() error { return m.app.restore(state) }
	if m.app.replayLog != nil { // old handlers cannot reach the new instance, and a failure must change nothing
		first, second = second, first
	}
	if err := first(); err != nil {
		return err
	}
	if err := second(); err != nil {
		return err
	}
	m.secret = secret
	m.caller.Restore(saved.caller)
	m.timers.restore(saved.timers)
	m.idempotent.Restore(saved.idempotent)
	m.stepped.Store(saved.stepped)
	m.restoreShard(saved.shard)
	m.replies.restore(saved.log)
	m.steps.executed.Store(uint64(executed))
	m.visible.Store(0)
	m.Digests.reset(executed, saved.digest)
	defer m.streams.out.reset() // the saved sum already includes restored outputs
	if err := m.restoreParked(saved.parked, saved.results); err != nil {
		return err
	}
	return m.streams.restore(saved.streams)
}

// endHandlers ends the parked turns and the streams.
func (m *Machine) endHandlers() error {
	if err := m.discardParked(); err != nil {
		return err
	}
	m.streams.drain() // the drain-before-restore rule: old handlers must not modify the new state
	m.streams.reset()
	return nil
}

// restore calls the service's Restore. The caller must hold the state lock.
func (a *App) restore(state io.Reader) error {
	a.turns.setExecuting(&restoring)
	err := a.RunIsolated(context.Background(), restoring, func() error { return a.state.Restore(state) })
	if err != nil {
		return fmt.Errorf("replica: Restore: %w", err)
	}
	return nil
}

// header encodes protocol together with the logged replies to its ordered requests.
func (l *replyLog) header(protocol ProtocolState) (*pb.CheckpointHeader, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	h := &pb.CheckpointHeader{Executed: uint64(protocol.Executed), LastTime: protocol.LastTime,
		Starts: wire.StartsToProto(protocol.Starts), ExpiredSessions: l.expired.toProto()}
	for _, s := range protocol.Sessions {
		h.Sessions = append(h.Sessions, &pb.SessionState{
			Session: uint64(s.Session), Nonce: s.Nonce[:], AnsweredUpTo: uint64(s.AnsweredUpTo),
			AbsentUs: uint64(protocol.Absent[s.Session] / time.Microsecond),
		})
		logged := l.sessions[s.Session]
		for q, k := range s.Ordered {
			if logged == nil || logged.replies[q] == nil && !logged.hasStreams {
				return nil, fmt.Errorf("replica: no logged reply for executed request %d/%d", s.Session, q)
			}
			r := logged.replies[q]
			if r == nil {
				r = tombstone(k)
			}
			p, err := replyToProto(orderstate.MessageID{Session: s.Session, SeqNum: q}, r)
			if err != nil {
				return nil, err
			}
			h.Replies = append(h.Replies, p)
		}
	}
	return h, nil
}

// split divides h into messages of at most wire.ChunkSize. A larger item gets a message of its own.
func split(h *pb.CheckpointHeader) []*pb.CheckpointHeader {
	parts := []*pb.CheckpointHeader{{Executed: h.GetExecuted(), LastTime: h.GetLastTime(), Starts: h.GetStarts(),
		Digest: h.GetDigest(), StoreVersion: h.GetStoreVersion(), Methods: h.GetMethods(), SteppedUs: h.GetSteppedUs()}}
	size := 0
	part := func(bytes int) *pb.CheckpointHeader {
		if size+bytes > wire.ChunkSize && size > 0 {
			parts = append(parts, &pb.CheckpointHeader{})
			size = 0
		}
		size += bytes
		return parts[len(parts)-1]
	}
	if s := h.GetShard(); s != nil {
		part(proto.Size(s) + 8).Shard = s
	}
	for _, s := range h.GetSessions() {
		p := part(64)
		p.Sessions = append(p.Sessions, s)
	}
	for _, s := range h.GetExpiredSessions() {
		p := part(proto.Size(s) + 8)
		p.ExpiredSessions = append(p.ExpiredSessions, s)
	}
	for _, r := range h.GetReplies() {
		p := part(proto.Size(r) + 8)
		p.Replies = append(p.Replies, r)
	}
	for _, s := range h.GetStreams() {
		p := part(proto.Size(s) + 8)
		p.Streams = append(p.Streams, s)
	}
	for _, c := range h.GetIdempotentCalls() {
		p := part(proto.Size(c) + 8)
		p.IdempotentCalls = append(p.IdempotentCalls, c)
	}
	for _, t := range h.GetTimers() {
		p := part(proto.Size(t) + 8)
		p.Timers = append(p.Timers, t)
	}
	splitCaller(h.GetCaller(), func(item proto.Message) *pb.CallerUpdate {
		p := part(proto.Size(item) + 8)
		if p.Caller == nil {
			p.Caller = new(pb.CallerUpdate)
		}
		return p.Caller
	})
	for _, t := range h.GetParkedTurns() {
		p := part(proto.Size(t) + 8)
		p.ParkedTurns = append(p.ParkedTurns, t)
	}
	for _, r := range h.GetParkedResults() {
		p := part(len(r) + 8)
		p.ParkedResults = append(p.ParkedResults, r)
	}
	return parts
}

func replyToProto(id orderstate.MessageID, r *Reply) (*pb.LoggedReply, error) {
	p := &pb.LoggedReply{Session: uint64(id.Session), SeqNum: uint64(id.SeqNum), OrderNum: uint64(r.OrderNum),
		Message: r.Payload, Completed: r.Discarded, Moved: r.Moved, Retryable: r.Retryable,
		Header: wire.MetadataToProto(r.Header), Trailer: wire.MetadataToProto(r.Trailer)}
	if r.request != (idempotency.Hash{}) {
		p.Request = r.request[:]
	}
	if r.st != nil {
		var err error
		if p.Status, err = proto.Marshal(r.st); err != nil { // validated by sanitize
			return nil, err
		}
	}
	return p, nil
}

func replyFromProto(p *pb.LoggedReply) (*Reply, error) {
	r := &Reply{OrderNum: orderstate.OrderNum(p.GetOrderNum()), Payload: p.GetMessage(),
		Header: wire.MetadataFromProto(p.GetHeader()), Trailer: wire.MetadataFromProto(p.GetTrailer()),
		Discarded: p.GetCompleted(), Moved: p.GetMoved(), Retryable: p.GetRetryable()}
	copy(r.request[:], p.GetRequest())
	if len(p.GetStatus()) > 0 {
		r.st = new(spb.Status)
		if err := proto.Unmarshal(p.GetStatus(), r.st); err != nil {
			return nil, fmt.Errorf("replica: decode status of logged reply %d/%d: %w", p.GetSession(), p.GetSeqNum(),
				err)
		}
	}
	return r, nil
}

// splitCaller adds each item of a checkpoint's u to the message that part returns for it.
func splitCaller(u *pb.CallerUpdate, part func(item proto.Message) *pb.CallerUpdate) {
	if len(u.GetOpened()) > 0 {
		sessions := &pb.CallerUpdate{Opened: u.GetOpened(), Retired: u.GetRetired()}
		proto.Merge(part(sessions), sessions)
	}
	for _, t := range u.GetIssued() {
		p := part(t)
		p.Issued = append(p.Issued, t)
	}
	for _, call := range u.GetPosted() {
		p := part(call)
		p.Posted = append(p.Posted, call)
	}
}
