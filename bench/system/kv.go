package system

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"maps"
	"math"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/replica"
)

func kvSystem(s System) System { return withWorkload(s, Workload{KV: true}) }

var recordTable = understudy.NewTable[*kv.Record]("records")

// tableKV implements the KV service with Understudy.
type tableKV struct {
	kv.UnimplementedKVServer
	app *adder
}

// tableKVOptions describe the methods.
func tableKVOptions() []replica.Option {
	return []replica.Option{replica.WithReadOnly(kv.KV_Get_FullMethodName),
		replica.WithKey(kv.KV_Put_FullMethodName, "key"), replica.WithKey(kv.KV_Get_FullMethodName, "key")}
}

// Get implements kv.KVServer.
func (tableKV) Get(ctx context.Context, req *kv.GetRequest) (*kv.Record, error) {
	r, _ := recordTable.Get(ctx, understudy.Key(req.GetKey()))
	return r, nil
}

// Put implements kv.KVServer.
func (s tableKV) Put(ctx context.Context, r *kv.Record) (*kv.PutReply, error) {
	recordTable.Put(ctx, understudy.Key(r.GetKey()), r)
	s.app.countWrite()
	return new(kv.PutReply), nil
}

// PutAll implements kv.KVServer.
func (s tableKV) PutAll(ctx context.Context, all *kv.Records) (*kv.PutReply, error) {
	for _, r := range all.GetRecords() {
		recordTable.Put(ctx, understudy.Key(r.GetKey()), r)
	}
	s.app.countWrite()
	return new(kv.PutReply), nil
}

func (a *adder) countWrite() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.summary.Adds++
}

// kvNode is a consensusNode that stores records.
type kvNode interface {
	get(ctx context.Context, key string) (*kv.Record, error)
	put(ctx context.Context, records []*kv.Record) error
}

// raftKV implements the KV service with a Raft system. Clients call it only after the node has
// joined.
type raftKV struct {
	kv.UnimplementedKVServer
	server *consensusServer
}

func (s raftKV) node() kvNode { return (*s.server.node.Load()).(kvNode) }

// Get implements kv.KVServer.
func (s raftKV) Get(ctx context.Context, req *kv.GetRequest) (*kv.Record, error) {
	return s.node().get(ctx, req.GetKey())
}

// Put implements kv.KVServer.
func (s raftKV) Put(ctx context.Context, r *kv.Record) (*kv.PutReply, error) {
	return new(kv.PutReply), s.node().put(ctx, []*kv.Record{r})
}

// PutAll implements kv.KVServer.
func (s raftKV) PutAll(ctx context.Context, all *kv.Records) (*kv.PutReply, error) {
	return new(kv.PutReply), s.node().put(ctx, all.GetRecords())
}

// hashicorpKV is a hashicorp/raft node whose state is a map of records.
type hashicorpKV struct {
	*hashicorp
	caughtUp atomic.Uint64 // the last term in which this node has completed a barrier

	schedule snapshotSchedule // only Apply uses it

	recordsMu sync.RWMutex
	records   map[string]*kv.Record
}

// startKV starts the node with batches that can hold a write of every worker.
func (n *hashicorp) startKV(
	c *raft.Config, self control.Peer, log raft.LogStore, store raft.StableStore, snapshots raft.SnapshotStore,
) (_ consensusNode, err error) {
	c.SnapshotThreshold = math.MaxUint64 // see snapshotSchedule
	c.MaxAppendEntries = YCSBWorkers
	node := &hashicorpKV{hashicorp: n, records: map[string]*kv.Record{},
		schedule: newSnapshotSchedule(self, n.nodes)}
	n.raft, err = raft.NewRaft(c, node, log, store, snapshots, n.transport)
	return node, err
}

func (n *hashicorpKV) put(_ context.Context, records []*kv.Record) error {
	b, err := proto.Marshal(&kv.Records{Records: records})
	if err != nil {
		return err
	}
	f := n.raft.Apply(b, hashicorpTimeout)
	if err := f.Error(); err != nil {
		return err
	}
	err, _ = f.Response().(error)
	return err
}

// get does not use the log. One barrier per term applies the writes of earlier leaders, and this
// leader replies to a write only after applying it. Concurrent calls of VerifyLeader share a round
// of heartbeats. It can succeed on a reply that was sent before the call, so a leader that has just
// been replaced can return a stale record.
func (n *hashicorpKV) get(_ context.Context, key string) (*kv.Record, error) {
	term := n.raft.CurrentTerm()
	if n.caughtUp.Load() != term {
		if err := n.raft.Barrier(hashicorpTimeout).Error(); err != nil {
			return nil, err
		}
		n.caughtUp.Store(term)
	}
	if err := n.raft.VerifyLeader().Error(); err != nil {
		return nil, err
	}
	if n.raft.CurrentTerm() != term {
		return nil, errNotLeader
	}
	n.recordsMu.RLock()
	defer n.recordsMu.RUnlock()
	return n.records[key], nil
}

// Apply implements raft.FSM: it returns nil or an error.
func (n *hashicorpKV) Apply(l *raft.Log) any {
	var all kv.Records
	if err := proto.Unmarshal(l.Data, &all); err != nil {
		return err
	}
	n.recordsMu.Lock()
	defer n.recordsMu.Unlock()
	for _, r := range all.GetRecords() {
		n.records[r.GetKey()] = r
	}
	n.countWrite()
	if n.schedule.add(len(l.Data), len(n.records)*RecordSize) {
		go n.raft.Snapshot() // waits for this goroutine, and logs a failure
	}
	return nil
}

// Snapshot implements raft.FSM.
func (n *hashicorpKV) Snapshot() (raft.FSMSnapshot, error) {
	n.recordsMu.RLock()
	defer n.recordsMu.RUnlock()
	records := maps.Clone(n.records)
	writes := n.adder.state().Adds
	return hashicorpSnapshot(func(w io.Writer) error {
		if err := binary.Write(w, binary.BigEndian, writes); err != nil {
			return err
		}
		for _, r := range records {
			if _, err := protodelim.MarshalTo(w, r); err != nil {
				return err
			}
		}
		return nil
	}), nil
}

// Restore implements raft.FSM.
func (n *hashicorpKV) Restore(snapshot io.ReadCloser) error {
	defer snapshot.Close()
	var writes uint64
	if err := binary.Read(snapshot, binary.BigEndian, &writes); err != nil {
		return err
	}
	records := map[string]*kv.Record{}
	for in := bufio.NewReader(snapshot); ; {
		r := new(kv.Record)
		if err := protodelim.UnmarshalFrom(in, r); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return err
		}
		records[r.GetKey()] = r
	}
	n.recordsMu.Lock()
	defer n.recordsMu.Unlock()
	n.mu.Lock()
	defer n.mu.Unlock()
	n.records = records
	n.summary.Adds = writes
	return nil
}

const (
	RecordSize = 1000 // YCSB's ten fields of 100 bytes, as one value
	// YCSBWorkers limits the calls in flight. An operation that finds no free worker waits, and
	// that wait counts towards its latency.
	YCSBWorkers = 512
)
