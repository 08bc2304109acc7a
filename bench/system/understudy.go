package system

import (
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/s3"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// mode is the configuration shared by all replicas of a group.
type mode struct {
	unset      bool // the replicas keep the default level
	level      understudy.Level
	passive    bool
	stock      bool
	principals bool
	principal  bool // every caller has the principal fixedPrincipal
	rpcs       bool // never multiplex
	disk       journal.Durability
}

// understudyAt returns an in-memory Understudy system with the given level.
func understudyAt(level understudy.Level, name string, opts ...transport.Option) System {
	return understudyIn(mode{level: level}, name, opts...)
}

// understudyIn returns an Understudy system with the given mode.
func understudyIn(replicaMode mode, name string, opts ...transport.Option) System {
	return System{
		Name: name, Replicated: true, Passive: replicaMode.passive, Disk: replicaMode.disk != journal.InMemory,
		server: func(cfg serverConfig, app *adder, m *meter.Meter) (server, error) {
			return newReplicas(cfg, replicaMode, app, m)
		},
		Dial: func(cfg Target, m *meter.Meter) (*grpc.ClientConn, error) {
			options := append(interceptor.DialOptions(opts...), grpc.WithContextDialer(m.Dial), InsecureCredentials)
			return grpc.NewClient("replicated://"+cfg.Etcd+"/"+cfg.Group, options...)
		},
	}
}

type replicaServer struct {
	*adder
	replica  *replica.Replica
	server   *grpc.Server
	logged   *eventLog
	takeover *atomic.Pointer[control.Failover]
	journal  journal.Journal
}

func newReplica(cfg serverConfig, replicaMode mode, app *adder, m *meter.Meter) (server, error) {
	logged := &eventLog{}
	takeover := &atomic.Pointer[control.Failover]{}
	onFailover := func(f replica.Failover) {
		takeover.Store(&control.Failover{Epoch: f.Epoch, Suspected: f.SuspectedAt, Elected: f.ElectedAt,
			Serving: f.ServingAt})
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
	options := []replica.Option{replica.WithJournal(j), replica.WithName(cfg.name),
		replica.WithPeerListener(m.ListenPeers(peers), nil, nil), replica.WithPeerDialer(m.DialPeer),
		replica.WithLogger(slog.New(slog.NewTextHandler(logged, nil))), replica.WithFailoverHook(onFailover)}
	if !replicaMode.unset {
		options = append(options, replica.WithLevel(replicaMode.level))
	}
	if cfg.tight {
		options = append(options, replica.WithFailureTimeout(TightElection))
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
	if replicaMode.principal {
		options = append(options, replica.WithStockClients(), replica.WithPrincipal(fixedPrincipal))
	}
	if replicaMode.stock {
		options = append(options, replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous))
	}
	kind, methods := app.replication()
	r, err := replica.New(context.Background(), "etcd://"+cfg.etcd+"/"+cfg.group, kind, append(options, methods...)...)
	if err != nil {
		return nil, errors.Join(err, j.Close())
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	app.register(r.Registrar(s))
	return &replicaServer{app, r, s, logged, takeover, j}, nil
}

func (s *replicaServer) serve(ctx context.Context, lis net.Listener) error {
	return errors.Join(s.replica.Serve(ctx, s.server, lis), s.journal.Close())
}

func (s *replicaServer) lastFailover() *control.Failover { return s.takeover.Load() }

// evictions is 0 with a disk, because Stats would read that during a measurement.
func (s *replicaServer) evictions() uint64 {
	if _, onDisk := s.journal.(journal.StatsReporter); onDisk {
		return 0
	}
	return s.replica.Stats().Evictions
}

func (s *replicaServer) status() control.GroupStatus {
	st := statusOf(s.replica, s.logged)
	st.Evictions = s.evictions()
	return st
}

func statusOf(r *replica.Replica, logged *eventLog) control.GroupStatus {
	now := r.Status()
	st := control.GroupStatus{IsLeader: now.Role == replica.RolePrimary, Epoch: now.Epoch,
		Events: logged.events.Load() + now.Dropped + now.AuthFailures + now.Rejected, Ordered: now.Ordered,
		Executed: now.Executed, Ready: now.NotReadyReason == "",
		Rejections: now.Rejections.Overload + now.Rejections.Share,
		MemoryUsed: float64(now.Memory.Used()) / float64(max(1, now.Memory.Limit))}
	if now.Archive != nil {
		st.Archive = *now.Archive
	}
	if st.IsLeader {
		st.Members = len(now.InSync)
	}
	return st
}

// PrincipalKey is the metadata key that names a caller's principal.
const PrincipalKey = "user"

func principalOf(ctx context.Context) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, PrincipalKey), "")
}

// fixedPrincipal stands for the name in a client's certificate.
func fixedPrincipal(context.Context) string { return "CN=bench" }

var declarePrincipal = transport.WithPrincipal(func(ctx context.Context) string {
	md, _ := metadata.FromOutgoingContext(ctx)
	return strings.Join(md[PrincipalKey], "")
})

// ArchiveInterval is the time between two uploads to an archive. It equals the library's default.
const ArchiveInterval = time.Second

// HoldFile is the name of a file in a fleet's directory that prevents checkpoints while it exists.
const HoldFile = "hold-checkpoints"

// holdableJournal is a journal that obeys HoldFile.
type holdableJournal struct {
	*disk.Journal
	dir string
}

func openJournal(cfg serverConfig, d journal.Durability) (journal.Journal, error) {
	j, err := disk.Open(filepath.Join(cfg.dir, cfg.group, cfg.name), d)
	if err != nil || cfg.archive == "" {
		return holdableJournal{j, cfg.dir}, err
	}

	store, err := s3.Open(cfg.archive)
	if err != nil {
		return nil, errors.Join(err, j.Close())
	}
	archived, err := archive.Wrap(holdableJournal{j, cfg.dir}, store, archive.WithInterval(ArchiveInterval))
	if err != nil {
		return nil, errors.Join(err, j.Close())
	}
	return archived, nil
}

// NewCheckpoint implements journal.Journal.
func (j holdableJournal) NewCheckpoint() (journal.CheckpointWriter, error) {
	if _, err := os.Stat(filepath.Join(j.dir, HoldFile)); err == nil {
		return nil, errors.New("the benchmark prevents checkpoints")
	}
	return j.Journal.NewCheckpoint()
}

// stockSystem returns Understudy with a plain gRPC client that calls a backup.
func stockSystem(name string, opts ...grpc.DialOption) System {
	s := understudyIn(mode{level: understudy.Reflected, stock: true}, name)
	s.stock = true
	s.Dial = func(cfg Target, m *meter.Meter) (*grpc.ClientConn, error) {
		cfg.Servers = cfg.Servers[len(cfg.Servers)-1:] // the primary is first
		return dialServer(cfg, m, opts...)
	}
	return s
}

func addIdempotencyKey(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", rand.Text())
	return invoke(ctx, method, req, reply, conn, opts...)
}
