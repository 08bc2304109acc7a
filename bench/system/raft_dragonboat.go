package system

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"path/filepath"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/client"
	dragonconfig "github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/logger"
	"github.com/lni/dragonboat/v4/plugin/tan"
	"github.com/lni/dragonboat/v4/statemachine"
	"github.com/lni/vfs"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// dragonboatNode runs dragonboat with its tan log store on a disk or on an in-memory file system,
// its own TCP transport, and the timings of its examples.
//
// The transport accepts no custom dialer, so peer traffic is counted only when a delay proxy is
// used.
type dragonboatNode struct {
	*adder
	host    *dragonboat.NodeHost
	session *client.Session
	proxy   *netfault.Proxy // nil without a delay
	self    uint64
	nodes   int
}

const (
	dragonShard           = 1
	dragonTick            = 200 // ms
	dragonElectionTicks   = 10
	dragonSnapshotEntries = 50_000 // entries between snapshots
	dragonRetained        = 10_000 // entries kept after compaction
	dragonTimeout         = 10 * time.Second
)

func startDragonboat(cfg serverConfig, app *adder, m *meter.Meter) (string, startNode, error) {
	return newDragonboat(cfg, app, m, vfs.NewMem())
}

func startDragonboatOnDisk(cfg serverConfig, app *adder, m *meter.Meter) (string, startNode, error) {
	return newDragonboat(cfg, app, m, vfs.Default)
}

func newDragonboat(cfg serverConfig, app *adder, m *meter.Meter, files vfs.FS) (string, startNode, error) {
	for _, name := range []string{"config", "dragonboat", "rsm", "server", "settings", "raft", "raft-mt", "raftpb",
		"registry", "logdb", "LogDB", "transport", "tan"} {
		logger.GetLogger(name).SetLevel(logger.ERROR)
	}
	listen, err := process.FreeAddr()
	if err != nil {
		return "", nil, err
	}
	addr := listen
	n := &dragonboatNode{adder: app}
	if m.Delay > 0 {
		if n.proxy, err = m.StartProxy(listen); err != nil {
			return "", nil, err
		}
		addr = n.proxy.Addr()
	}
	tick := uint64(dragonTick)
	if cfg.tight {
		tick = uint64(TightElection.Milliseconds()) / dragonElectionTicks
	}
	return addr, func(_ context.Context, self control.Peer, all []control.Peer) (consensusNode, error) {
		hostConfig := dragonconfig.NodeHostConfig{NodeHostDir: filepath.Join(cfg.dir, self.Name), RTTMillisecond: tick,
			RaftAddress: addr, ListenAddress: listen}
		hostConfig.Expert.FS = files
		hostConfig.Expert.LogDBFactory = tan.Factory
		host, err := dragonboat.NewNodeHost(hostConfig)
		if err != nil {
			return nil, err
		}
		members := map[uint64]dragonboat.Target{}
		for _, p := range all {
			members[p.ID] = p.Addr
		}
		n.host = host
		n.session = host.GetNoOPSession(dragonShard)
		n.self = self.ID
		n.nodes = len(all)
		return n, host.StartReplica(members, false, func(uint64, uint64) statemachine.IStateMachine {
			return dragonboatFSM{app}
		}, dragonconfig.Config{
			ReplicaID: self.ID, ShardID: dragonShard, ElectionRTT: dragonElectionTicks, HeartbeatRTT: 1,
			CheckQuorum: true, SnapshotEntries: dragonSnapshotEntries, CompactionOverhead: dragonRetained,
		})
	}, nil
}

func (n *dragonboatNode) add(ctx context.Context, r *counter.AddRequest) (int64, error) {
	if leader, _, known, err := n.host.GetLeaderID(dragonShard); err != nil || !known || leader != n.self {
		return 0, errNotLeader // dragonboat would otherwise forward the request
	}
	b, err := proto.Marshal(r)
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, dragonTimeout) // SyncPropose requires a deadline
	defer cancel()
	result, err := n.host.SyncPropose(ctx, n.session, b)
	if err == nil && len(result.Data) != valueSize {
		err = errors.New("dragonboat: result has no value")
	}
	if err != nil {
		return 0, err
	}
	return int64(binary.BigEndian.Uint64(result.Data)), nil
}

func (n *dragonboatNode) status() control.GroupStatus {
	leader, term, known, err := n.host.GetLeaderID(dragonShard)
	s := control.GroupStatus{IsLeader: err == nil && known && leader == n.self, Epoch: term}
	if s.IsLeader {
		s.Members = n.nodes
	}
	return s
}

func (n *dragonboatNode) close() {
	n.host.Close()
	if n.proxy != nil {
		n.proxy.Close()
	}
}

// dragonboatFSM adapts the adder to dragonboat's state machine interface.
type dragonboatFSM struct{ app *adder }

// valueSize is the size of an encoded counter value in bytes.
const valueSize = 8

// Update implements statemachine.IStateMachine.
func (f dragonboatFSM) Update(e statemachine.Entry) (statemachine.Result, error) {
	var r counter.AddRequest
	if err := proto.Unmarshal(e.Cmd, &r); err != nil {
		return statemachine.Result{}, err
	}
	return statemachine.Result{Data: binary.BigEndian.AppendUint64(nil, uint64(f.app.add(&r)))}, nil
}

// Lookup implements statemachine.IStateMachine. The benchmark does not use it.
func (f dragonboatFSM) Lookup(any) (any, error) { return f.app.state(), nil }

// SaveSnapshot implements statemachine.IStateMachine.
func (f dragonboatFSM) SaveSnapshot(out io.Writer, _ statemachine.ISnapshotFileCollection, _ <-chan struct{}) error {
	write, err := f.app.Snapshot()
	if err != nil {
		return err
	}
	return write(out)
}

// RecoverFromSnapshot implements statemachine.IStateMachine.
func (f dragonboatFSM) RecoverFromSnapshot(in io.Reader, _ []statemachine.SnapshotFile, _ <-chan struct{}) error {
	return f.app.Restore(in)
}

// Close implements statemachine.IStateMachine.
func (dragonboatFSM) Close() error { return nil }
