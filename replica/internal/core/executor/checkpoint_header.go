package executor

import (
	"fmt"
	"io"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// replicatedTable is a part of the library's state that log entries change. It owns a section of
// the checkpoint header. Machine.replicated lists all of them, and nothing else has to.
//
// The caller of Save and Hash holds the state lock. The functions that they return may run
// concurrently with later turns.
type replicatedTable interface {
	// Save adds the section to h, which has the protocol state. It may leave a slow part of that
	// work to finish, which is otherwise nil.
	Save(h *pb.CheckpointHeader) (finish func(), err error)
	// Load decodes the section, and changes nothing until apply is called.
	Load(h *pb.CheckpointHeader) (apply func(), err error)
	// Hash captures whatever determines later turns, and returns a function that writes it. Equal
	// replicas of one build write the same bytes.
	Hash() func(io.Writer)
}

// ProtocolState is the replication protocol's state as of an executed entry.
type ProtocolState struct {
	Executed orderstate.OrderNum
	Stable   orderstate.OrderNum // at most Executed; not set by ReadHeader
	Synced   orderstate.OrderNum // at most Stable; not set by ReadHeader
	LastTime int64               // orderstate.History.TimeAt
	Starts   []orderstate.Start
	Sessions []orderstate.SessionState
	Absent   map[orderstate.Session]time.Duration // how long each client has been disconnected, or 0
	Store    *pb.StoreVersion                     // the newest store version seen; may be nil
	Schema   *pb.Schema                           // the schema record; set only by ReadHeader
}

// toProto returns a header that lists each ordered request as a reply without content.
// replies.Log.Save then fills in the content, so that a restored replica can answer retries.
func (p ProtocolState) toProto() *pb.CheckpointHeader {
	h := &pb.CheckpointHeader{Executed: uint64(p.Executed), LastTime: p.LastTime, Starts: wire.StartsToProto(p.Starts),
		StoreVersion: p.Store, Stable: uint64(p.Stable), Synced: uint64(p.Synced)}
	for _, s := range p.Sessions {
		h.Sessions = append(h.Sessions, &pb.SessionState{
			Session: uint64(s.Session), Nonce: s.Nonce[:], AnsweredUpTo: uint64(s.AnsweredUpTo),
			AbsentUs: uint64(p.Absent[s.Session] / time.Microsecond),
		})
		for q, k := range s.Ordered {
			h.Replies = append(h.Replies,
				&pb.LoggedReply{Session: uint64(s.Session), SeqNum: uint64(q), OrderNum: uint64(k)})
		}
	}
	return h
}

// maxAbsentUs clamps decoded durations. It exceeds the session timeout.
const maxAbsentUs = uint64(24 * time.Hour / time.Microsecond)

// protocolStateFromProto decodes the protocol state in h. It derives each session's ordered
// requests from the replies that h lists.
func protocolStateFromProto(h *pb.CheckpointHeader) (ProtocolState, error) {
	protocol := ProtocolState{
		Executed: orderstate.OrderNum(h.GetExecuted()), LastTime: h.GetLastTime(),
		Starts: wire.StartsFromProto(h.GetStarts()), Absent: map[orderstate.Session]time.Duration{},
		Store: h.GetStoreVersion(), Schema: h.GetSchema(),
	}

	index := make(map[orderstate.Session]int, len(h.GetSessions()))
	for _, p := range h.GetSessions() {
		n := orderstate.Session(p.GetSession())
		if len(p.GetNonce()) != len(orderstate.Nonce{}) {
			return protocol, fmt.Errorf("replica: checkpoint: session %d has an invalid %d-byte nonce", n,
				len(p.GetNonce()))
		}
		index[n] = len(protocol.Sessions)
		protocol.Sessions = append(protocol.Sessions, orderstate.SessionState{
			Session: n, Nonce: orderstate.Nonce(p.GetNonce()), AnsweredUpTo: orderstate.SeqNum(p.GetAnsweredUpTo()),
			Ordered: map[orderstate.SeqNum]orderstate.OrderNum{},
		})
		protocol.Absent[n] = time.Duration(min(p.GetAbsentUs(), maxAbsentUs)) * time.Microsecond
	}

	for _, p := range h.GetReplies() {
		i, known := index[orderstate.Session(p.GetSession())]
		if !known {
			return protocol, fmt.Errorf("replica: checkpoint: reply for unknown session %d", p.GetSession())
		}
		protocol.Sessions[i].Ordered[orderstate.SeqNum(p.GetSeqNum())] = orderstate.OrderNum(p.GetOrderNum())
	}
	return protocol, nil
}

// saveTables returns a header with protocol and the replicated tables. It is complete once finish
// has returned.
func (m *Machine) saveTables(protocol ProtocolState) (h *pb.CheckpointHeader, finish func(), err error) {
	h = protocol.toProto()
	var deferred []func()
	for _, table := range m.replicated {
		f, err := table.Save(h)
		if err != nil {
			return nil, nil, err
		}
		if f != nil {
			deferred = append(deferred, f)
		}
	}
	return h, func() { callAll(deferred) }, nil
}

func callAll(fs []func()) {
	for _, f := range fs {
		f()
	}
}

// SavedState is the executor's part of a decoded checkpoint.
type SavedState struct {
	header *pb.CheckpointHeader
	tables []func() // each replaces the content of one table

	unresumed map[orderstate.MessageID]ResumeFailure // see WithoutHandlers
}

// ReadHeader decodes the header of a checkpoint for m to restore, and changes nothing.
// orderstate.NewHistory checks the consistency of the protocol state.
func (m *Machine) ReadHeader(h *pb.CheckpointHeader) (ProtocolState, SavedState, error) {
	protocol, err := protocolStateFromProto(h)
	saved := SavedState{header: h, tables: make([]func(), len(m.replicated))}
	for i := 0; i < len(m.replicated) && err == nil; i++ {
		saved.tables[i], err = m.replicated[i].Load(h)
	}
	return protocol, saved, err
}

// split divides h into messages of about wire.ChunkSize at most, which merge into h again. A larger
// item of a list gets a message of its own.
func split(h *pb.CheckpointHeader) []*pb.CheckpointHeader {
	parts := []*pb.CheckpointHeader{{}}
	size := 0
	copyFields(h.ProtoReflect(), func(bytes int) protoreflect.Message {
		if size+bytes > wire.ChunkSize && size > 0 {
			parts = append(parts, new(pb.CheckpointHeader))
			size = 0
		}
		size += bytes
		return parts[len(parts)-1].ProtoReflect()
	})
	return parts
}

// copyFields splits a checkpoint's header, which may be too large for one message, into parts that
// the reader merges again. For each field of from, or each item of a list, it calls part with the
// approximate encoded size, and copies the value to the message that part returns.
func copyFields(from protoreflect.Message, part func(bytes int) protoreflect.Message) {
	const overhead = 8 // of a tag and a length

	// Create the message in a part even if it has no fields, or the reader would find it absent.
	part(overhead)

	// Range skips unknown fields, so the parts would lack what a later build has added.
	if unknown := from.GetUnknown(); len(unknown) > 0 {
		part(len(unknown)).SetUnknown(unknown)
	}

	from.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case f.IsList():
			// Merging concatenates lists, so each item can go to another part.
			for i := range v.List().Len() {
				item := v.List().Get(i)
				size := overhead
				if f.Message() != nil {
					size += proto.Size(item.Message().Interface())
				} else if f.Kind() == protoreflect.BytesKind {
					size += len(item.Bytes())
				}
				part(size).Mutable(f).List().Append(item)
			}
		case f.Message() != nil && !f.IsMap():
			// Merging also combines nested messages, so their fields can be distributed too.
			copyFields(v.Message(), func(bytes int) protoreflect.Message { return part(bytes).Mutable(f).Message() })
		default:
			part(overhead).Set(f, v)
		}
		return true
	})
}
