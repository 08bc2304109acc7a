package main

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// system is an implementation of the counter service under test. All systems share the handler, the
// load generator and the measurements.
type system struct {
	name       string
	replicated bool // if false, there is a single server
	raft       bool // servers implement raftServer
	unary      bool // callers make unary calls even with -streams
	passive    bool // backups do not execute calls
	nested     bool // handlers call a second service
	disk       bool // servers persist their logs
	stock      bool // the client does not use the library
	workload   workload
	// server creates a server for app. It must route peer connections through m.
	server func(cfg serverConfig, app *adder, m *meter) (server, error)
	// dial creates a client connection through m.
	dial func(cfg clientConfig, m *meter) (*grpc.ClientConn, error)
}

// server is one server of a system. status and state may be called concurrently at any time.
type server interface {
	// serve serves on lis until ctx ends. It is called once.
	serve(ctx context.Context, lis net.Listener) error
	// status returns this server's view of its group.
	status() groupStatus
	// state summarizes this server's copy of the application state.
	state() state
}

// groupStatus is a server's view of its group.
type groupStatus struct {
	IsLeader bool `json:"leads"`
	// Epoch is the Understudy epoch or the Raft term.
	Epoch uint64 `json:"epoch"`
	// Members is the size of the in-sync set or the Raft cluster, as reported by the leader.
	Members int `json:"members"`
	// Events counts log lines and errors, any of which invalidates the current measurement.
	Events uint64 `json:"events"`
	// Ready reports whether an Understudy replica is in-sync and connected to its primary.
	Ready bool `json:"ready"`
	// Ordered is the order number up to which an Understudy replica has all entries and requests.
	Ordered uint64 `json:"holds"`
	// Executed is the last order number that an Understudy replica has executed.
	Executed uint64 `json:"executed"`
	// MemoryUsed is the fraction of its memory limit that an Understudy replica uses.
	MemoryUsed float64 `json:"memory_used"`
	// Rejections and Evictions are totals of an Understudy replica.
	Rejections uint64 `json:"rejections"`
	Evictions  uint64 `json:"evictions"`
}

// systems lists all systems. The first, plain gRPC, is the baseline.
var systems = []system{
	{name: "plain", server: newPlain, dial: dialPlain},
	{name: "windows", server: newWindows, dial: dialWindows},
	{name: "unary", unary: true, server: newPlain, dial: dialPlain},
	understudyAt(understudy.Reflected, "reflected"),
	understudyAt(understudy.Direct, "direct"),
	understudyAt(understudy.Stable, "stable"),
	understudyIn(mode{level: understudy.Stable, rpcs: true}, "stable-rpc"),
	understudyAt(understudy.Stable, "stable-fan-out", transport.WithFanOut()),
	readSystem(understudyAt(understudy.Stable, "read")),
	raftSystem("hashicorp", startHashicorp),
	raftSystem("etcdraft", startEtcdraft),
	raftSystem("dragonboat", startDragonboat),
	raftSystem("etcd", startEtcdMember),
	understudyIn(mode{passive: true}, "passive"),
	understudyIn(mode{disk: journal.Async}, "async"),
	understudyIn(mode{level: understudy.Stable, disk: journal.Sync}, "sync"),
	nestedIn(system{server: newPlain, dial: dialPlain}, "nested-plain"),
	nestedIn(understudyAt(understudy.Reflected, ""), "nested"),
	nestedIn(understudyAt(understudy.Stable, ""), "nested-stable"),
	nestedIn(raftSystem("", startHashicorp), "nested-hashicorp"),
	keyedSystem("tables", workload{tables: true}),
	keyedSystem("primary-only", workload{tables: true, keyPerCaller: true, primaryOnly: true}),
	keyedSystem("waiting", workload{tables: true, keyPerCaller: true, waiters: 64}),
	keyedSystem("waiting-plain", workload{keyPerCaller: true, waiters: 64}),
	keyedSystem("mixed", workload{tables: true, keyPerCaller: true, waiters: 16}),
	keyedSystem("mixed-plain", workload{keyPerCaller: true, waiters: 16}),
	nestedIn(keyedSystem("", workload{tables: true, keyPerCaller: true}), "nested-keyed"),
	stockSystem("stock"),
	stockSystem("stock-idempotent", grpc.WithUnaryInterceptor(addIdempotencyKey)),
	onDisk(raftSystem("hashicorp-disk", startHashicorpOnDisk)),
	onDisk(raftSystem("etcd-disk", startEtcdMemberOnDisk)),
}

func onDisk(s system) system {
	s.disk = true
	return s
}

func findSystem(name string) (system, bool) {
	for _, s := range slices.Concat(systems, ycsbSystems, defaultsSystems, overloadSystems) {
		if s.name == name {
			return s, true
		}
	}
	return system{}, false
}

// levelNames returns the Understudy system for each level.
func levelNames() []string { return []string{"reflected", "direct", "stable"} }

// comparedNames returns the names of all systems except plain.
func comparedNames() (names []string) {
	for _, s := range slices.Concat(systems[1:], defaultsSystems[:4]) {
		names = append(names, s.name)
	}
	return names
}

// plain is an unreplicated gRPC server.
type plain struct {
	*adder
	server *grpc.Server
}

func newPlain(_ serverConfig, app *adder, _ *meter) (server, error) { return servePlain(app) }

// newWindows returns a plain gRPC server with the static flow-control windows that Understudy uses.
func newWindows(_ serverConfig, app *adder, _ *meter) (server, error) {
	return servePlain(app, grpc.StaticStreamWindowSize(wire.StreamWindow), grpc.StaticConnWindowSize(wire.ConnWindow))
}

func servePlain(app *adder, opts ...grpc.ServerOption) (server, error) {
	s := grpc.NewServer(opts...)
	app.register(s)
	return plain{app, s}, nil
}

func (p plain) serve(ctx context.Context, lis net.Listener) error {
	defer context.AfterFunc(ctx, p.server.Stop)()
	return p.server.Serve(lis)
}

func (p plain) status() groupStatus { return groupStatus{IsLeader: true, Members: 1} }

func dialPlain(cfg clientConfig, m *meter) (*grpc.ClientConn, error) { return dialServer(cfg, m) }

func dialWindows(cfg clientConfig, m *meter) (*grpc.ClientConn, error) {
	return dialServer(cfg, m, grpc.WithStaticStreamWindowSize(wire.StreamWindow),
		grpc.WithStaticConnWindowSize(wire.ConnWindow))
}

func dialServer(cfg clientConfig, m *meter, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+cfg.servers[0],
		append(opts, grpc.WithContextDialer(m.dial), clientCredentials(cfg.tls))...)
}

var insecureCredentials = grpc.WithTransportCredentials(insecure.NewCredentials())

// mode is the configuration shared by all replicas of a group.
type mode struct {
	unset      bool // the replicas keep the default level
	level      understudy.Level
	passive    bool
	stock      bool
	principals bool
	rpcs       bool // never multiplex
	disk       journal.Durability
}

// understudyAt returns an in-memory Understudy system with the given level.
func understudyAt(level understudy.Level, name string, opts ...transport.Option) system {
	return understudyIn(mode{level: level}, name, opts...)
}

// understudyIn returns an Understudy system with the given mode.
func understudyIn(replicaMode mode, name string, opts ...transport.Option) system {
	return system{
		name: name, replicated: true, passive: replicaMode.passive, disk: replicaMode.disk != journal.InMemory,
		server: func(cfg serverConfig, app *adder, m *meter) (server, error) {
			return newReplicas(cfg, replicaMode, app, m)
		},
		dial: func(cfg clientConfig, m *meter) (*grpc.ClientConn, error) {
			options := append(interceptor.DialOptions(opts...), grpc.WithContextDialer(m.dial),
				clientCredentials(cfg.tls))
			return grpc.NewClient("replicated://"+cfg.etcd+"/"+cfg.group, options...)
		},
	}
}

type replicaServer struct {
	*adder
	replica  *replica.Replica
	server   *grpc.Server
	logged   *eventLog
	takeover *atomic.Pointer[failover]
	journal  journal.Journal
}

func newReplica(cfg serverConfig, replicaMode mode, app *adder, m *meter) (server, error) {
	logged := &eventLog{}
	takeover := &atomic.Pointer[failover]{}
	onFailover := func(f replica.Failover) {
		takeover.Store(&failover{Epoch: f.Epoch, Suspected: f.SuspectedAt, Elected: f.ElectedAt, Serving: f.ServingAt})
	}
	peers, err := net.Listen("tcp", cfg.peers)
	if err != nil {
		return nil, err
	}
	j := journal.Journal(new(journal.Memory))
	if replicaMode.disk != journal.InMemory {
		if j, err = openJournal(cfg, replicaMode.disk); err != nil {
			return nil, err
		}
	}
	var peerTLS credentials.TransportCredentials
	if cfg.tls {
		peerTLS = credentials.NewTLS(tlsConfig())
	}
	options := []replica.Option{replica.WithJournal(j), replica.WithName(cfg.name),
		replica.WithPeerListener(m.listenPeers(peers), peerTLS, peerTLS), replica.WithPeerDialer(m.dialPeer),
		replica.WithLogger(slog.New(slog.NewTextHandler(logged, nil))), replica.WithFailoverHook(onFailover)}
	if !replicaMode.unset {
		options = append(options, replica.WithLevel(replicaMode.level))
	}
	if cfg.tight {
		options = append(options, replica.WithFailureTimeout(tightElection))
	}
	if replicaMode.passive {
		options = append(options, replica.WithPassive(replica.Warm))
	}
	if replicaMode.rpcs {
		options = append(options, replica.WithoutMultiplexing())
	}
	if replicaMode.principals {
		options = append(options, replica.WithPrincipal(principalOf))
	}
	if replicaMode.stock {
		options = append(options, replica.WithStockClients(replica.Anonymous))
	}
	kind, methods := app.replication()
	r, err := replica.New(context.Background(), "etcd://"+cfg.etcd+"/"+cfg.group, kind, append(options, methods...)...)
	if err != nil {
		return nil, errors.Join(err, j.Close())
	}
	s := grpc.NewServer(append(interceptor.ServerOptions(r), serverCredentials(cfg.tls)...)...)
	app.register(r.Registrar(s))
	return &replicaServer{app, r, s, logged, takeover, j}, nil
}

func (s *replicaServer) serve(ctx context.Context, lis net.Listener) error {
	return errors.Join(s.replica.Serve(ctx, s.server, lis), s.journal.Close())
}

func (s *replicaServer) lastFailover() *failover { return s.takeover.Load() }

// evictions is 0 with a disk, because Stats would read that during a measurement.
func (s *replicaServer) evictions() uint64 {
	if _, onDisk := s.journal.(journal.StatsReporter); onDisk {
		return 0
	}
	return s.replica.Stats().Evictions
}

func (s *replicaServer) status() groupStatus {
	now := s.replica.Status()
	st := groupStatus{IsLeader: now.Role == replica.RolePrimary, Epoch: now.Epoch,
		Events: s.logged.events.Load() + now.Dropped + now.AuthFailures + now.Rejected, Ordered: now.Ordered,
		Executed: now.Executed, Ready: now.NotReadyReason == "",
		Rejections: now.Rejections.Overload + now.Rejections.Share, Evictions: s.evictions(),
		MemoryUsed: float64(now.Memory.Used()) / float64(max(1, now.Memory.Limit))}
	if st.IsLeader {
		st.Members = len(now.InSync)
	}
	return st
}

// eventLog counts log lines and copies them to stderr. A replica in steady state logs nothing.
type eventLog struct{ events atomic.Uint64 }

func (l *eventLog) Write(b []byte) (int, error) {
	l.events.Add(1)
	return os.Stderr.Write(b)
}
