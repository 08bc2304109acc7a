package main

import (
	"context"
	"io"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/feed"
	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// A link's base latency depends only on the names of its hosts, so both systems use these.
var replicas = []string{"replica0", "replica1", "replica2"}

const client = "client"

func lengthenLinks(n *simnet.Network) {
	hosts := append(slices.Clip(replicas), client)
	for _, from := range hosts {
		for _, to := range hosts {
			n.Slow(simnet.Link{From: from, To: to}, 150*time.Microsecond)
		}
	}
}

// slowJournal discards its records, and takes the time of a sync to confirm them.
type slowJournal struct {
	journal.Memory
	syncTime time.Duration
}

func (*slowJournal) Durability() journal.Durability { return journal.Sync }

func (j *slowJournal) WaitDurable(ctx context.Context, above uint64) (uint64, error) {
	n, err := j.Memory.WaitDurable(ctx, above)
	time.Sleep(j.syncTime)
	return n, err
}

var table = understudy.NewTable[*kv.Record]("records")

type tableService struct{ kv.UnimplementedKVServer }

func (tableService) Get(ctx context.Context, req *kv.GetRequest) (*kv.Record, error) {
	r, _ := table.Get(ctx, understudy.Key(req.GetKey()))
	return r, nil
}

func (tableService) Put(ctx context.Context, r *kv.Record) (*kv.PutReply, error) {
	table.Put(ctx, understudy.Key(r.GetKey()), r)
	return new(kv.PutReply), nil
}

func libraryCalls(t *testing.T, tr trial) (kv.KVClient, []*simnet.Network) {
	c := startUnderstudy(t, tr, tableService{})
	return kv.NewKVClient(c.Dial(client)), []*simnet.Network{c.Network()}
}

func startUnderstudy(
	t *testing.T, tr trial, service kv.KVServer, opts ...understudytest.Option,
) *understudytest.Cluster {
	options := func(host string) []replica.Option {
		disk := &slowJournal{syncTime: tr.syncTimeAt(host)}
		return []replica.Option{replica.WithJournal(disk), replica.WithReadOnly(kv.KV_Get_FullMethodName),
			replica.WithKey(kv.KV_Put_FullMethodName, "key"), replica.WithKey(kv.KV_Get_FullMethodName, "key")}
	}
	opts = append(opts, understudytest.Tables(table, topic), understudytest.EachReplica(options))
	if tr.quorumCommit {
		opts = append(opts, understudytest.ReplicaOptions(replica.WithQuorumCommit()))
	}

	c := understudytest.New(t, len(replicas), func(r grpc.ServiceRegistrar) { register(r, service) }, opts...)
	lengthenLinks(c.Network())
	before := c.View()
	t.Cleanup(func() {
		after := c.View()
		hasChanged := after.Epoch != before.Epoch || after.InSyncRevision != before.InSyncRevision
		if hasChanged && !tr.changesGroup {
			t.Errorf("%s: the in-sync set changed from %v to %v", tr.name, before.InSync, after.InSync)
		}
	})
	return c
}

// register registers service, also as a feed if it is one.
func register(r grpc.ServiceRegistrar, service kv.KVServer) {
	kv.RegisterKVServer(r, service)
	if f, ok := service.(feed.FeedServer); ok {
		feed.RegisterFeedServer(r, f)
	}
}

type slowStore struct {
	*raft.InmemStore
	syncTime time.Duration
}

func (s slowStore) StoreLogs(logs []*raft.Log) error {
	time.Sleep(s.syncTime)
	return s.InmemStore.StoreLogs(logs)
}

type streamLayer struct {
	net.Listener
	dial func(context.Context, string) (net.Conn, error)
}

func (l streamLayer) Dial(addr raft.ServerAddress, _ time.Duration) (net.Conn, error) {
	return l.dial(context.Background(), string(addr))
}

// emptyFSM has no state, because its cost is CPU time. The run ends before the first snapshot.
type emptyFSM struct{ raft.FSM }

func (emptyFSM) Apply(*raft.Log) any { return nil }

type raftService struct {
	kv.UnimplementedKVServer
	leader *raft.Raft
}

func (s raftService) Get(context.Context, *kv.GetRequest) (*kv.Record, error) {
	return new(kv.Record), s.leader.VerifyLeader().Error()
}

func (s raftService) Put(_ context.Context, r *kv.Record) (*kv.PutReply, error) {
	return new(kv.PutReply), s.leader.Apply([]byte(r.GetKey()), 0).Error()
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func raftCalls(t *testing.T, tr trial) (kv.KVClient, []*simnet.Network) {
	conn, n := startRaft(t, tr, func(s raftService) kv.KVServer { return s })
	return kv.NewKVClient(conn), []*simnet.Network{n}
}

// startRaft returns a connection to the leader, which serves the result of extend.
func startRaft(t *testing.T, tr trial, extend func(raftService) kv.KVServer) (*grpc.ClientConn, *simnet.Network) {
	n := simnet.New()
	lengthenLinks(n)
	t.Cleanup(func() { time.Sleep(time.Minute) }) // until Raft's goroutines have timed out
	var members raft.Configuration
	var listeners []net.Listener
	for _, host := range replicas {
		peers, err := n.Listen(host)
		check(t, err)
		listeners = append(listeners, peers)
		members.Servers = append(members.Servers,
			raft.Server{ID: raft.ServerID(host), Address: raft.ServerAddress(peers.Addr().String())})
	}
	var nodes []*raft.Raft
	for i := range replicas {
		nodes = append(nodes, startRaftNode(t, tr, i, n, listeners[i], members))
	}
	time.Sleep(3 * time.Second) // until replica 0 is the leader
	lis, err := n.Listen(replicas[0])
	check(t, err)
	server := grpc.NewServer()
	register(server, extend(raftService{leader: nodes[0]}))
	go func() { _ = server.Serve(lis) }()
	t.Cleanup(server.Stop)
	conn, err := grpc.NewClient("passthrough:///"+lis.Addr().String(),
		grpc.WithContextDialer(n.Dialer(client)), grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn, n
}

// startRaftNode uses the settings of the YCSB benchmark.
func startRaftNode(
	t *testing.T, tr trial, i int, n *simnet.Network, lis net.Listener, members raft.Configuration,
) *raft.Raft {
	host := replicas[i]
	transport := raft.NewNetworkTransport(streamLayer{lis, n.Dialer(host)}, 3, 10*time.Second, io.Discard)
	c := raft.DefaultConfig()
	c.LocalID, c.Logger, c.BatchApplyCh, c.MaxAppendEntries = raft.ServerID(host), hclog.NewNullLogger(), true, 512
	if i > 0 {
		c.HeartbeatTimeout = 5 * time.Second
		c.ElectionTimeout = 5 * time.Second
	}
	store := raft.NewInmemStore()
	snapshots := raft.NewInmemSnapshotStore()
	check(t, raft.BootstrapCluster(c, store, store, snapshots, transport, members))
	log := slowStore{store, tr.syncTimeAt(host)}
	node, err := raft.NewRaft(c, emptyFSM{}, log, store, snapshots, transport)
	check(t, err)
	t.Cleanup(func() {
		_ = node.Shutdown().Error()
		_ = transport.Close()
		n.Kill(host)
	})
	return node
}
