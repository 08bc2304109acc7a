package executor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Past is what the protocol knows as of an executed turn, for a snapshot of the state as of that.
type ProtocolState struct {
	Executed orderstate.OrderNum
	LastTime int64 // orderstate.History.TimeAt
	Starts   []orderstate.Start
	Sessions []orderstate.SessionState
	Absent   map[orderstate.Session]time.Duration // how long a session has had no stream; 0: it has one
	Store    *pb.StoreVersion                     // the newest store version seen; may be nil
}

// Snapshot is a state with its past, and with the replies that belong to it.
type Snapshot struct {
	app     *App
	history *pb.History
	write   func(io.Writer) error

	// LastTurn is the last entry with a digest. Only effect results follow it, up to Executed.
	LastTurn orderstate.OrderNum
}

// What the watchdog calls turns that execute no method.
var restoring, snapshotting = "Restore", "Snapshot"

// Snapshot gives the state; past is as of what is executed. In a turn.
func (m *Machine) Snapshot(protocol ProtocolState) (*Snapshot, error) {
	h, err := m.replies.history(protocol)
	if err != nil {
		return nil, status.Errorf(codes.Internal, "understudy: the reply log can't be sent: %v", err)
	}
	if h.Streams, err = m.streams.states(); err != nil {
		return nil, status.Errorf(codes.Internal, "understudy: %v", err)
	}
	_, sums := m.Digests.Newest(false, nil)
	h.Digest, h.StoreVersion = sums[0], protocol.Store
	for _, name := range slices.Sorted(maps.Keys(m.effects.sessions)) {
		h.GroupSessions = append(h.GroupSessions, sessionToProto(name, m.effects.sessions[name]))
	}
	h.Timers = slices.Clone(m.effects.timers.all)
	write, err := m.app.snapshot()
	if err != nil {
		return nil, err
	}
	return &Snapshot{app: m.app, history: h, write: write, LastTurn: m.Digests.Last()}, nil
}

// snapshot calls the service's Snapshot. The caller must hold the turn.
func (a *App) snapshot() (write func(io.Writer) error, err error) {
	a.turns.setExecuting(&snapshotting)
	err = a.RunIsolated(context.Background(), snapshotting, func() (err error) {
		write, err = a.state.Snapshot()
		return err
	})
	if err == nil && write == nil {
		err = errors.New("it has returned no function, and no error")
	}
	if err != nil {
		return nil, status.Errorf(codes.Internal, "understudy: Snapshot: %v", err)
	}
	return write, nil
}

// Executed is the turn as of which it is.
func (s *Snapshot) Executed() orderstate.OrderNum {
	return orderstate.OrderNum(s.history.GetExecuted())
}

// Write writes the snapshot as a cut, while later turns run.
func (s *Snapshot) Write(w io.Writer) error {
	return checkpoint.Write(w, split(s.history), func(w io.Writer) error {
		return s.app.RunIsolated(context.Background(), "writing a snapshot", func() error { return s.write(w) })
	})
}

// Replies are those of a snapshot that was read.
type SavedState struct {
	log      *replyLog
	streams  []*pb.StreamState
	digest   Digest
	sessions map[string]turn.Session
	timers   []*pb.Timer
}

// ReadHistory reads the history of another replica's cut. Whether such a past can be
// is orderstate.NewHistory's to say.
func ReadHistory(h *pb.History) (ProtocolState, SavedState, error) {
	protocol := ProtocolState{
		Executed: orderstate.OrderNum(h.GetExecuted()), LastTime: h.GetLastTime(),
		Starts: wire.StartsFromProto(h.GetStarts()), Absent: map[orderstate.Session]time.Duration{},
		Store: h.GetStoreVersion(),
	}
	log := newReplyLog(budget.Unbounded())
	index := make(map[orderstate.Session]int, len(h.GetSessions()))
	for _, p := range h.GetSessions() {
		n := orderstate.Session(p.GetSession())
		if len(p.GetNonce()) != len(orderstate.Nonce{}) {
			return protocol, SavedState{}, fmt.Errorf("replica: session %d of a snapshot has a nonce of %d bytes", n,
				len(p.GetNonce()))
		}
		index[n] = len(protocol.Sessions)
		protocol.Sessions = append(protocol.Sessions, orderstate.SessionState{
			Session: n, Nonce: orderstate.Nonce(p.GetNonce()), AnsweredUpTo: orderstate.SeqNum(p.GetAnsweredUpTo()),
			Ordered: map[orderstate.SeqNum]orderstate.OrderNum{},
		})
		protocol.Absent[n] = time.Duration(min(p.GetAbsentUs(), maxAbsentUs)) * time.Microsecond
		log.open(n)
	}
	for _, p := range h.GetReplies() {
		n, q := orderstate.Session(p.GetSession()), orderstate.SeqNum(p.GetSeqNum())
		i, known := index[n]
		if !known {
			return protocol, SavedState{}, fmt.Errorf("replica: a snapshot has a reply of session %d, and no such session", n)
		}
		r, err := replyFromProto(p)
		if err != nil {
			return protocol, SavedState{}, err
		}
		protocol.Sessions[i].Ordered[q] = r.OrderNum
		log.store(log.sessions[n], q, r)
	}
	sessions := map[string]turn.Session{}
	for _, p := range h.GetGroupSessions() {
		sessions[p.GetName()] = sessionFromProto(p)
	}
	return protocol, SavedState{log, h.GetStreams(), decodeDigest(h.GetDigest()), sessions, h.GetTimers()}, nil
}

// maxAbsentUs is longer than any session may be absent.
const maxAbsentUs = uint64(24 * time.Hour / time.Microsecond)

// Restore replaces the state by what is read of a snapshot's, and what the machine knows by the
// snapshot's past and replies. After an error it must be called again before anything is executed.
// In a turn.
func (m *Machine) Restore(secret []byte, executed orderstate.OrderNum, saved SavedState, state io.Reader) error {
	m.streams.drain() // their handlers know the state that was (S16)
	m.streams.reset()
	m.app.turns.setExecuting(&restoring)
	err := m.app.RunIsolated(context.Background(), restoring, func() error { return m.app.state.Restore(state) })
	if err != nil {
		return fmt.Errorf("replica: Restore: %w", err)
	}
	m.secret, m.reported = secret, executed
	m.effects.sessions = saved.sessions
	m.effects.timers.restore(saved.timers)
	m.replies.restore(saved.log)
	m.executed.Store(uint64(executed))
	defer m.Digests.reset(executed, saved.digest) // what handlers say that are entered again was said before
	return m.streams.restore(saved.streams)
}

// history is a past, and the replies that belong to it: those that are logged of what it says is
// ordered.
func (l *replyLog) history(protocol ProtocolState) (*pb.History, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	h := &pb.History{Executed: uint64(protocol.Executed), LastTime: protocol.LastTime, Starts: wire.StartsToProto(protocol.Starts)}
	for _, s := range protocol.Sessions {
		h.Sessions = append(h.Sessions, &pb.SessionState{
			Session: uint64(s.Session), Nonce: s.Nonce[:], AnsweredUpTo: uint64(s.AnsweredUpTo),
			AbsentUs: uint64(protocol.Absent[s.Session] / time.Microsecond),
		})
		logged := l.sessions[s.Session]
		for q, k := range s.Ordered {
			if logged == nil || logged.replies[q] == nil && !logged.hasStreams {
				return nil, fmt.Errorf("replica: message %d/%d is executed, and its reply isn't logged", s.Session, q)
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

// split keeps each message on the stream within the chunk size, or at one entry.
func split(h *pb.History) []*pb.History {
	parts := []*pb.History{{Executed: h.GetExecuted(), LastTime: h.GetLastTime(), Starts: h.GetStarts(),
		Digest: h.GetDigest(), GroupSessions: h.GetGroupSessions(), StoreVersion: h.GetStoreVersion()}}
	size := 0
	part := func(bytes int) *pb.History {
		if size+bytes > wire.ChunkSize && size > 0 {
			parts = append(parts, &pb.History{})
			size = 0
		}
		size += bytes
		return parts[len(parts)-1]
	}
	for _, s := range h.GetSessions() {
		p := part(64)
		p.Sessions = append(p.Sessions, s)
	}
	for _, r := range h.GetReplies() {
		p := part(proto.Size(r) + 8)
		p.Replies = append(p.Replies, r)
	}
	for _, s := range h.GetStreams() {
		p := part(proto.Size(s) + 8)
		p.Streams = append(p.Streams, s)
	}
	for _, t := range h.GetTimers() {
		p := part(proto.Size(t) + 8)
		p.Timers = append(p.Timers, t)
	}
	return parts
}

func replyToProto(id orderstate.MessageID, r *Reply) (*pb.LoggedReply, error) {
	p := &pb.LoggedReply{Session: uint64(id.Session), SeqNum: uint64(id.SeqNum), OrderNum: uint64(r.OrderNum),
		Message: r.Payload, Completed: r.Discarded,
		Header: wire.MetadataToProto(r.Header), Trailer: wire.MetadataToProto(r.Trailer)}
	if r.st != nil {
		var err error
		if p.Status, err = proto.Marshal(r.st); err != nil { // it was checked in its turn
			return nil, err
		}
	}
	return p, nil
}

func replyFromProto(p *pb.LoggedReply) (*Reply, error) {
	r := &Reply{OrderNum: orderstate.OrderNum(p.GetOrderNum()), Payload: p.GetMessage(),
		Header: wire.MetadataFromProto(p.GetHeader()), Trailer: wire.MetadataFromProto(p.GetTrailer()),
		Discarded: p.GetCompleted()}
	if len(p.GetStatus()) > 0 {
		r.st = new(spb.Status)
		if err := proto.Unmarshal(p.GetStatus(), r.st); err != nil {
			return nil, fmt.Errorf("replica: the status of logged reply %d/%d: %w", p.GetSession(), p.GetSeqNum(), err)
		}
	}
	return r, nil
}
