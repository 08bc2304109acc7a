package system

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/meter"
)

// hashicorp is a hashicorp/raft node with its own TCP transport, and default settings except for
// snapshots. It stores everything in memory, or uses raft-wal with a cache, and snapshot files.
type hashicorp struct {
	*adder
	raft      *raft.Raft
	transport *raft.NetworkTransport
	logged    *eventLog
	nodes     int
	log       *wal.WAL // nil: in memory
}

const (
	hashicorpPool    = 3 // connections per peer, as in the library's examples
	hashicorpTimeout = 10 * time.Second
	// snapshotEntries is how often an Understudy replica checkpoints a small state. By default
	// hashicorp/raft takes no snapshot in its first two minutes, and its log only grows.
	snapshotEntries = 1 << 16
	// logCacheEntries is the size of the cache in front of a log on disk. Without one, a node reads
	// each entry back from the disk to replicate and to apply it.
	logCacheEntries = 2 * YCSBWorkers
)

func startHashicorp(cfg serverConfig, app *adder, m *meter.Meter) (string, startNode, error) {
	return newHashicorp(cfg, app, m, false)
}

func startHashicorpOnDisk(cfg serverConfig, app *adder, m *meter.Meter) (string, startNode, error) {
	return newHashicorp(cfg, app, m, true)
}

// hashicorpStore stores the log and the votes.
type hashicorpStore interface {
	raft.LogStore
	raft.StableStore
}

func newHashicorp(cfg serverConfig, app *adder, m *meter.Meter, onDisk bool) (string, startNode, error) {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", nil, err
	}
	n := &hashicorp{adder: app, logged: &eventLog{}}
	log := hclog.New(&hclog.LoggerOptions{Level: hclog.Error, Output: n.logged})
	stream := hashicorpStream{m.ListenPeers(lis), m, cfg.tls}
	if cfg.tls {
		stream.Listener = tls.NewListener(stream.Listener, tlsConfig())
	}
	n.transport = raft.NewNetworkTransportWithLogger(stream, hashicorpPool, hashicorpTimeout, log)
	return lis.Addr().String(), func(_ context.Context, self control.Peer, all []control.Peer) (consensusNode, error) {
		c := raft.DefaultConfig()
		c.LocalID = raft.ServerID(self.Name)
		c.Logger = log
		c.BatchApplyCh = true // larger batches save CPU time under load
		if cfg.tight {
			c.HeartbeatTimeout = TightElection
			c.ElectionTimeout = TightElection
			c.LeaderLeaseTimeout = TightElection
			c.CommitTimeout = TightElection / 10
		}
		store := hashicorpStore(raft.NewInmemStore())
		snapshots := raft.SnapshotStore(raft.NewInmemSnapshotStore())
		if onDisk {
			var err error
			if snapshots, err = n.open(filepath.Join(cfg.dir, self.Name), log); err != nil {
				return nil, err
			}
			store = n.log
		}
		var members raft.Configuration
		for _, p := range all {
			members.Servers = append(members.Servers,
				raft.Server{ID: raft.ServerID(p.Name), Address: raft.ServerAddress(p.Addr)})
		}
		err := raft.BootstrapCluster(c, store, store, snapshots, n.transport, members)
		if err != nil {
			return nil, err
		}
		n.nodes = len(all)

		entries := raft.LogStore(store)
		if onDisk {
			if entries, err = raft.NewLogCache(logCacheEntries, store); err != nil {
				return nil, err
			}
		}

		if app.KV {
			return n.startKV(c, self, entries, store, snapshots)
		}
		if app.Shop {
			return n.startShop(c, self, entries, store, snapshots)
		}
		c.SnapshotThreshold = snapshotEntries
		c.SnapshotInterval = time.Second
		n.raft, err = raft.NewRaft(c, hashicorpFSM{app}, entries, store, snapshots, n.transport)
		return n, err
	}, nil
}

// open opens the write-ahead log and the snapshot store in dir.
func (n *hashicorp) open(dir string, log hclog.Logger) (snapshots raft.SnapshotStore, err error) {
	const retained = 2
	if err = os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	if n.log, err = wal.Open(dir, wal.WithLogger(log)); err != nil {
		return nil, err
	}
	return raft.NewFileSnapshotStoreWithLogger(dir, retained, log)
}

// TightElection is the election timeout selected by -tight.
const TightElection = 100 * time.Millisecond

func (n *hashicorp) add(_ context.Context, r *counter.AddRequest) (int64, error) {
	b, err := proto.Marshal(r)
	if err != nil {
		return 0, err
	}
	f := n.raft.Apply(b, hashicorpTimeout)
	switch err := f.Error(); {
	case errors.Is(err, raft.ErrNotLeader):
		return 0, errNotLeader
	case err != nil:
		return 0, err
	}
	value, ok := f.Response().(int64)
	if !ok {
		return 0, f.Response().(error)
	}
	return value, nil
}

func (n *hashicorp) status() control.GroupStatus {
	s := control.GroupStatus{IsLeader: n.raft.State() == raft.Leader, Epoch: n.raft.CurrentTerm(),
		Events: n.logged.events.Load()}
	if s.IsLeader {
		s.Members = n.nodes
	}
	return s
}

func (n *hashicorp) close() {
	_ = n.raft.Shutdown().Error()
	n.transport.Close()
	if n.log != nil {
		n.log.Close()
	}
}

// hashicorpFSM adapts the adder to raft.FSM.
type hashicorpFSM struct{ app *adder }

// Apply implements raft.FSM: it returns an int64, or an error.
func (f hashicorpFSM) Apply(l *raft.Log) any {
	var r counter.AddRequest
	if err := proto.Unmarshal(l.Data, &r); err != nil {
		return err
	}
	return f.app.add(&r)
}

// Snapshot implements raft.FSM.
func (f hashicorpFSM) Snapshot() (raft.FSMSnapshot, error) {
	write, err := f.app.Snapshot()
	return hashicorpSnapshot(write), err
}

// Restore implements raft.FSM.
func (f hashicorpFSM) Restore(in io.ReadCloser) error {
	defer in.Close()
	return f.app.Restore(in)
}

type hashicorpSnapshot func(io.Writer) error

// Persist implements raft.FSMSnapshot.
func (write hashicorpSnapshot) Persist(sink raft.SnapshotSink) error {
	if err := write(sink); err != nil {
		return errors.Join(err, sink.Cancel())
	}
	return sink.Close()
}

// Release implements raft.FSMSnapshot.
func (hashicorpSnapshot) Release() {}

// hashicorpStream implements raft.StreamLayer with metered connections.
type hashicorpStream struct {
	net.Listener
	meter *meter.Meter
	tls   bool
}

// Dial implements raft.StreamLayer.
func (s hashicorpStream) Dial(addr raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	conn, err := s.meter.DialPeer(ctx, string(addr))
	if err == nil && s.tls {
		conn = tls.Client(conn, tlsConfig())
	}
	return conn, err
}
