package system

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"net"
	"path/filepath"
	"sync"
	"time"

	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/meter"
)

// raftNode is a minimal driver for go.etcd.io/raft, with etcd's settings. One goroutine owns the
// RawNode. It batches queued requests into one proposal, stores entries in memory and optionally in
// etcd's write-ahead log, sends messages, and applies committed entries to the adder.
type raftNode struct {
	*adder
	core      *raft.RawNode
	storage   *raft.MemoryStorage
	log       *wal.WAL // nil: in memory
	transport *raftTransport
	self      uint64
	nodes     int
	tick      time.Duration

	proposals chan proposal
	stopping  chan struct{}
	running   sync.WaitGroup

	// Accessed only by the run goroutine.
	waiting       map[uint64]chan<- proposalResult // this node's pending proposals, by ID
	lastID        uint64
	members       *raftpb.ConfState
	applied       uint64
	snapshotIndex uint64

	mu      sync.Mutex // guards current
	current control.GroupStatus
}

// proposal is an encoded request and a buffered channel for its result.
type proposal struct {
	request []byte
	done    chan<- proposalResult
}

type proposalResult struct {
	value int64
	err   error
}

const (
	raftTick            = 100 * time.Millisecond
	raftElectionTicks   = 10
	raftSnapshotEntries = 50_000 // entries between snapshots
	raftRetained        = 10_000 // entries kept after compaction
	raftQueue           = 4096
	raftMessage         = 1 << 20 // maximum bytes of entries per message, as in etcd
	raftInflight        = 512     // maximum unacknowledged messages per follower, as in etcd
)

var errDeposed = errors.New("etcdraft: leadership lost; the outcome of the request is unknown")

func startEtcdraft(cfg serverConfig, app *adder, m *meter.Meter) (string, startNode, error) {
	return newEtcdraft(cfg, app, m, nil)
}

func startEtcdraftOnDisk(cfg serverConfig, app *adder, m *meter.Meter) (string, startNode, error) {
	log, err := wal.Create(zap.NewNop(), filepath.Join(cfg.dir, cfg.name), nil)
	if err != nil {
		return "", nil, err
	}
	return newEtcdraft(cfg, app, m, log)
}

func newEtcdraft(cfg serverConfig, app *adder, m *meter.Meter, log *wal.WAL) (string, startNode, error) {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", nil, err
	}
	n := &raftNode{
		adder: app, storage: raft.NewMemoryStorage(), log: log, tick: raftTick,
		proposals: make(chan proposal, raftQueue),
		stopping:  make(chan struct{}),
		waiting:   map[uint64]chan<- proposalResult{},
	}
	if cfg.tight {
		n.tick = TightElection / raftElectionTicks
	}
	return lis.Addr().String(), func(_ context.Context, self control.Peer, all []control.Peer) (consensusNode, error) {
		n.self = self.ID
		n.nodes = len(all)
		core, err := raft.NewRawNode(&raft.Config{
			ID: self.ID, ElectionTick: raftElectionTicks, HeartbeatTick: 1, Storage: n.storage,
			MaxSizePerMsg: raftMessage, MaxInflightMsgs: raftInflight,
			CheckQuorum: true, PreVote: true, DisableProposalForwarding: true,
			Logger: quietLogger{&raft.DefaultLogger{}},
		})
		if err != nil {
			return nil, err
		}
		var members []raft.Peer
		for _, p := range all {
			members = append(members, raft.Peer{ID: p.ID})
		}
		if err := core.Bootstrap(members); err != nil {
			return nil, err
		}
		n.core, n.transport = core, newRaftTransport(m, m.ListenPeers(lis), self, all)
		n.running.Go(n.run)
		return n, nil
	}, nil
}

func (n *raftNode) add(ctx context.Context, r *counter.AddRequest) (int64, error) {
	if !n.status().IsLeader {
		return 0, errNotLeader
	}
	b := make([]byte, idSize, idSize+proto.Size(r))
	b, err := proto.MarshalOptions{}.MarshalAppend(b, r)
	if err != nil {
		return 0, err
	}
	done := make(chan proposalResult, 1)
	select {
	case n.proposals <- proposal{b, done}:
	case <-ctx.Done():
		return 0, errNotLeader
	case <-n.stopping:
		return 0, errNotLeader
	}
	select {
	case p := <-done:
		return p.value, p.err
	case <-ctx.Done():
		return 0, context.Cause(ctx)
	case <-n.stopping:
		return 0, errDeposed
	}
}

// idSize is the size of the proposal ID that precedes each request. The top byte of an ID is the
// node ID, so IDs are unique across nodes.
const idSize = 8

func (n *raftNode) run() {
	ticks := time.NewTicker(n.tick)
	defer ticks.Stop()
	for {
		select {
		case <-n.stopping:
			return
		case <-ticks.C:
			n.core.Tick()
		case m := <-n.transport.received:
			n.receive(m)
		case p := <-n.proposals:
			n.propose(p)
		}
		for n.core.HasReady() {
			if err := n.ready(n.core.Ready()); err != nil {
				panic(err) // a node cannot continue after its storage has failed
			}
		}
	}
}

// receive passes m and any further queued messages to RawNode.Step.
func (n *raftNode) receive(m *raftpb.Message) {
	_ = n.core.Step(m) // invalid or stale messages can be ignored
	for range raftQueue - 1 {
		select {
		case m = <-n.transport.received:
			_ = n.core.Step(m)
		default:
			return
		}
	}
}

// propose batches p and any further queued requests into one proposal.
func (n *raftNode) propose(p proposal) {
	var entries []*raftpb.Entry
	var ids []uint64
	for {
		n.lastID++
		id := n.self<<56 | n.lastID
		binary.BigEndian.PutUint64(p.request, id)
		n.waiting[id] = p.done
		entries = append(entries, &raftpb.Entry{Data: p.request})
		ids = append(ids, id)
		if len(entries) == raftQueue {
			break
		}
		select {
		case p = <-n.proposals:
			continue
		default:
		}
		break
	}
	err := n.core.Step(&raftpb.Message{Type: raftpb.MsgProp.Enum(), From: proto.Uint64(n.self), Entries: entries})
	if err == nil {
		return
	}
	for _, id := range ids { // raft dropped the proposal
		n.complete(id, proposalResult{err: errNotLeader})
	}
}

func (n *raftNode) complete(id uint64, p proposalResult) {
	if done, ok := n.waiting[id]; ok {
		delete(n.waiting, id)
		done <- p
	}
}

// ready processes a Ready in the order that the raft package requires.
func (n *raftNode) ready(rd raft.Ready) error {
	if rd.SoftState != nil && rd.SoftState.RaftState != raft.StateLeader {
		for id := range n.waiting {
			n.complete(id, proposalResult{err: errDeposed})
		}
	}
	if !raft.IsEmptySnap(rd.Snapshot) {
		if err := n.restore(rd.Snapshot); err != nil {
			return err
		}
	}
	// A leader replicates entries while it saves them, as in etcd and in section 10.2.1 of the Raft
	// thesis. It counts its own copy only after Advance, so its replies need not wait either.
	var err error
	if n.core.BasicStatus().RaftState == raft.StateLeader {
		err = errors.Join(n.sendAndApply(rd), n.save(rd))
	} else if err = n.save(rd); err == nil {
		err = n.sendAndApply(rd)
	}
	if err != nil {
		return err
	}
	n.core.Advance(rd)
	n.publishStatus()
	return n.snapshot()
}

// save stores the entries and the vote of rd. The write-ahead log syncs them.
func (n *raftNode) save(rd raft.Ready) error {
	if n.log != nil {
		if err := n.log.Save(rd.HardState, rd.Entries); err != nil {
			return err
		}
	}
	if rd.HardState != nil && !raft.IsEmptyHardState(rd.HardState) {
		if err := n.storage.SetHardState(rd.HardState); err != nil {
			return err
		}
	}
	return n.storage.Append(rd.Entries)
}

func (n *raftNode) sendAndApply(rd raft.Ready) error {
	for _, m := range rd.Messages {
		sent := n.transport.send(m)
		switch {
		case m.GetType() == raftpb.MsgSnap && sent:
			n.core.ReportSnapshot(m.GetTo(), raft.SnapshotFinish)
		case m.GetType() == raftpb.MsgSnap:
			n.core.ReportSnapshot(m.GetTo(), raft.SnapshotFailure)
		case !sent:
			n.core.ReportUnreachable(m.GetTo())
		}
	}
	for _, e := range rd.CommittedEntries {
		if err := n.apply(e); err != nil {
			return err
		}
	}
	return nil
}

func (n *raftNode) apply(e *raftpb.Entry) error {
	n.applied = e.GetIndex()
	switch {
	case e.GetType() == raftpb.EntryConfChange:
		var c raftpb.ConfChange
		if err := proto.Unmarshal(e.GetData(), &c); err != nil {
			return err
		}
		n.members = n.core.ApplyConfChange(&c)
	case len(e.GetData()) > 0: // a new leader's first entry is empty
		var r counter.AddRequest
		if err := proto.Unmarshal(e.GetData()[idSize:], &r); err != nil {
			return err
		}
		n.complete(binary.BigEndian.Uint64(e.GetData()), proposalResult{value: n.adder.add(&r)})
	}
	return nil
}

// publishStatus makes the node's status available to other goroutines.
func (n *raftNode) publishStatus() {
	s := n.core.BasicStatus()
	now := control.GroupStatus{IsLeader: s.RaftState == raft.StateLeader, Epoch: s.HardState.GetTerm()}
	if now.IsLeader {
		now.Members = n.nodes
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.current = now
}

func (n *raftNode) status() control.GroupStatus {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.current
}

// snapshot takes a snapshot and compacts the log every raftSnapshotEntries entries.
func (n *raftNode) snapshot() error {
	if n.applied < n.snapshotIndex+raftSnapshotEntries {
		return nil
	}
	write, err := n.adder.Snapshot()
	if err != nil {
		return err
	}
	var b bytes.Buffer
	if err := write(&b); err != nil {
		return err
	}
	if _, err := n.storage.CreateSnapshot(n.applied, n.members, b.Bytes()); err != nil {
		return err
	}
	n.snapshotIndex = n.applied
	return n.storage.Compact(n.applied - raftRetained)
}

func (n *raftNode) restore(s *raftpb.Snapshot) error {
	n.applied = s.GetMetadata().GetIndex()
	n.members = s.GetMetadata().GetConfState()
	n.snapshotIndex = n.applied
	return errors.Join(n.storage.ApplySnapshot(s), n.adder.Restore(bytes.NewReader(s.GetData())))
}

func (n *raftNode) close() {
	close(n.stopping)
	n.transport.close()
	n.running.Wait()
	if n.log != nil {
		n.log.Close()
	}
}

// quietLogger discards everything except fatal errors and panics.
type quietLogger struct{ *raft.DefaultLogger }

func (quietLogger) Debug(...any) {}

func (quietLogger) Debugf(string, ...any) {}

func (quietLogger) Info(...any) {}

func (quietLogger) Infof(string, ...any) {}

func (quietLogger) Warning(...any) {}

func (quietLogger) Warningf(string, ...any) {}

func (quietLogger) Error(...any) {}

func (quietLogger) Errorf(string, ...any) {}
