package server

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/principal"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server/internal/settings"
)

// openReplica validates the configuration, opens the ports and the journal, and builds the replica.
// The caller must release n, even after an error.
func (n *Node) openReplica() error {
	c := n.config
	o := n.options
	kind := n.kind

	// Every check runs, so that the user need not start the replica once for each mistake. location
	// tells where the group's record is: in etcd, or in another store.
	creds, credsErr := c.loadCredentials()
	location, locationErr := settings.Common(c.Config).Locate(c.Service, o.kubernetes)
	archiving, archiveErr := c.parseArchive(o)
	replicaErr := c.checkReplica(kind, o, location, locationErr == nil)
	if err := errors.Join(append(o.problems, c.check(), credsErr, locationErr, archiveErr, replicaErr)...); err != nil {
		return fmt.Errorf("%w:\n%w", errInvalidConfig, err)
	}

	// Connect to the services that the handlers call. This follows the checks, because each
	// connection uses the same settings, and would report their problems again.
	dial := c.Dial
	if o.dial != nil { // only in a standalone replica, whose in-memory store has no other service
		dial = o.dial
	}
	disconnect, err := c.connectCallees(&o, dial)
	n.onRelease(disconnect)

	// connectCallees has added the connections to o.replica, so let replica.New check them too. If
	// the service calls itself, checkOwnCallees verifies that it accepts its own certificate.
	if err == nil && len(o.callees) > 0 {
		err = errors.Join(c.checkOwnCallees(&o), c.checkReplica(kind, o, location, true))
	}
	if err != nil {
		return fmt.Errorf("%w:\n%w", errInvalidConfig, err)
	}

	// The monitor holds the health server, the Prometheus registry, and the observer that turns the
	// replica's status and failovers into metrics.
	m, err := newMonitor()
	if err != nil {
		return err
	}

	// The ports open before the journal, which can take longer than a liveness probe waits. The
	// guard refuses connections that would take the last file descriptors, which the journal needs.
	files := newFileGuard()
	lis, err := c.listen(files)
	n.onRelease(lis.close)
	if err != nil {
		return err
	}

	// Later options override earlier ones: first the defaults, then the program's, then the
	// settings.
	opts := append(c.defaultReplicaOptions(location), o.replica...)
	acceptPeers := c.acceptPeers(creds, location.Certificates, &o) // also reports failed reloads of TLS files
	opts = append(opts, replica.WithPeerListener(lis.peers, creds.dialPeers, acceptPeers),
		replica.WithHealthServer(m.health), replica.WithFailoverHook(m.observer.Failover))
	opts = append(opts, c.replicaOptions(location, lis.clients.Addr().String())...)

	// Without client certificates, only the program can keep strangers from opening sessions.
	// Sessions bypass its interceptors, so make Serve refuse a server that relies on those alone,
	// unless the program has accepted that with WithoutSessionAuth.
	if c.admitsStrangers() && !o.allowsOpenSessions {
		opts = append(opts, replica.WithRequiredSessionAuth())
	} else {
		opts = append(opts, replica.WithoutSessionAuth())
	}
	var archived *archive.Journal
	if c.Journal != "" {
		j, err := openJournal(c.Journal, archiving)
		if err != nil {
			return err
		}
		n.onRelease(func() { _ = j.Close() }) // Serve reports a journal that has failed
		opts = append(opts, replica.WithJournal(j))
		archived, _ = j.(*archive.Journal) // nil without an archive
	}
	r, err := replica.New(context.Background(), "etcd://"+location.Target, kind, opts...)
	if err != nil {
		return err
	}
	n.onRelease(func() { _ = r.Stop(n.closing) }) // frees a replica that has never served
	if err := m.observer.Replica(r); err != nil {
		return err
	}
	files.register(m.registry, r.Status().Group) // exports the number of refused connections

	// A program with an archive and a sink (the database of WithMirror) is meant to have a mirror.
	// Export the position that the mirror should reach as a metric.
	if expectsMirror := archived != nil && o.openSink != nil; expectsMirror {
		m.registry.MustRegister(newMirrorTarget(r.Status().Group, archived))
	}

	n.replica = r
	n.monitor = m
	n.listeners = lis
	n.clientCreds = creds.clients
	return nil
}

// serveReplica adds the health and reflection services to s, runs the start hooks, and serves until
// ctx ends or the replica fails.
func (n *Node) serveReplica(ctx context.Context, s *grpc.Server) error {
	// gRPC ends the process if a service is registered twice.
	services := slices.Collect(maps.Keys(s.GetServiceInfo()))
	if !slices.Contains(services, healthpb.Health_ServiceDesc.ServiceName) {
		healthpb.RegisterHealthServer(s, n.monitor.health)
	}
	if !slices.ContainsFunc(services, isReflectionService) {
		reflection.Register(s)
	}

	for _, hook := range n.options.hooks {
		hook(n.replica, s)
	}

	// Serve /metrics and /readyz in the background, until the replica has stopped.
	if n.listeners.monitoring != nil {
		defer serveHTTP(n.listeners.monitoring, n.monitor.handler(n.replica)).Close()
	}
	return n.config.serve(ctx, n.replica, s, n.listeners.clients)
}

func isReflectionService(name string) bool { return strings.HasPrefix(name, "grpc.reflection.") }

// checkReplica returns the errors of replica.New. The real replica needs the ports and the journal,
// which an invalid configuration must not open, so this creates one that never serves.
//
// isLocated is false if the settings for the store are invalid, so that location is unusable. It is
// also unusable if it has seeds, which replace the store only for a client. In both cases a
// placeholder lets replica.New check the other options.
func (c Config) checkReplica(kind replica.Kind, o options, location settings.Location, isLocated bool) error {
	if !isLocated || location.Seeds != nil { // another check has reported the cause
		location = settings.Location{Target: "/unknown", Store: memory.NewStore()}
	}

	const anyListener = "127.0.0.1:1" // stands for the client port, which is not open
	ctx := context.Background()
	opts := slices.Concat(c.defaultReplicaOptions(location), o.replica, c.replicaOptions(location, anyListener))

	// Some options need a synced journal, which emptyJournal claims to be. With -dev, another check
	// rejects -journal.
	if c.Journal != "" && !c.Dev {
		opts = append(opts, replica.WithJournal(new(emptyJournal)))
	}
	r, err := replica.New(ctx, "etcd://"+location.Target, kind, opts...)
	if err != nil {
		return err
	}
	return r.Stop(ctx) // before Serve, this only frees the replica's resources
}

// defaultReplicaOptions returns the options that precede those of [WithReplicaOptions].
func (c Config) defaultReplicaOptions(location settings.Location) []replica.Option {
	// Accept plain gRPC clients too, identify each caller by its verified certificate, and keep the
	// replicas of other services off the peer port (peerRole).
	opts := []replica.Option{
		replica.WithStockClients(),
		replica.WithPrincipal(principal.OfCertificate),
		replica.WithPeerRoles(c.peerRole),
	}

	// A nil Store means etcd. The arguments are the defaults, plaintext and no user, so the option
	// only makes New reject a program's replica.WithStore, which would override -etcd.
	if location.Store == nil {
		opts = append(opts, replica.WithEtcd(nil, "", ""))
	}

	// A replica that other machines can reach refuses to run without a journal, unless an option
	// has chosen memory.
	if c.InMemory {
		opts = append(opts, replica.WithJournal(new(journal.Memory)))
	}
	return opts
}

// replicaOptions translates the settings that need no cleanup. clients is the listener's address.
// Outside development mode a replica waits for understudyctl create (WithoutBootstrap), because it
// would otherwise create a second, empty group if the store had lost its data.
func (c Config) replicaOptions(location settings.Location, clients string) (opts []replica.Option) {
	addIf := func(ok bool, option replica.Option) {
		if ok {
			opts = append(opts, option)
		}
	}

	// If -advertise names only a host, add the port of the listener.
	advertise := c.Advertise
	if advertise == settings.Host(advertise) {
		_, port, _ := net.SplitHostPort(clients)
		advertise = net.JoinHostPort(advertise, port)
	}
	addIf(location.Store != nil, replica.WithStore(location.Store))
	addIf(location.HasCredentials(), replica.WithEtcd(location.TLS, location.User, location.Password))
	addIf(c.Dev, replica.WithDevelopment())
	addIf(!c.Dev, replica.WithoutBootstrap())
	addIf(c.QuorumCommit, replica.WithQuorumCommit())
	addIf(c.Insecure, replica.WithInsecurePeers())
	addIf(c.Name != "", replica.WithName(c.Name))
	addIf(c.Shard != "", replica.WithShard(c.Shard))
	addIf(c.Advertise != "", replica.WithAdvertiseAddr(advertise))
	addIf(c.DrainDelay != 0, replica.WithDrainDelay(c.DrainDelay))
	return opts
}

// serve serves until ctx is done. It then calls Stop, whose deadline lets running calls finish.
func (c Config) serve(ctx context.Context, r *replica.Replica, s *grpc.Server, lis net.Listener) error {
	served := make(chan error, 1)

	// The end of ctx must not stop Serve, because that stop would have no StopTimeout.
	go func() { served <- r.Serve(context.WithoutCancel(ctx), s, lis) }()
	select {
	case err := <-served:
		return err
	case <-ctx.Done():
	}
	stopping, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.StopTimeout)
	defer cancel()
	err := r.Stop(stopping)
	if stopping.Err() != nil {
		_ = r.Stop(stopping) // with a context that is done, it cuts the graceful stop short
	}

	// ErrLastInSync warns that no other replica has the state, which a development group is meant
	// to lose.
	if c.Dev && errors.Is(err, replica.ErrLastInSync) {
		err = nil
	}
	return errors.Join(err, <-served) // the journal must stay open until Serve has returned
}

// listeners holds a replica's ports. monitoring is nil if it is off.
type listeners struct{ clients, peers, monitoring net.Listener }

// listen opens the ports. The caller must close the result, even after an error.
func (c Config) listen(files *fileGuard) (l listeners, _ error) {
	var p settings.Problems
	open := func(flag, addr string, port port) net.Listener {
		// files makes the listener refuse connections when file descriptors run low. port selects
		// its share of the reserved ones, and labels its metric.
		lis, err := files.listen(addr, port)
		p.AddIf(err != nil, "%w; change %s", err, flag)
		return lis
	}

	l.clients = open("-listen", c.Listen, clientPort)
	l.peers = open("-peers", c.Peers, peerPort)
	if c.Monitoring != off {
		l.monitoring = open("-monitoring", c.Monitoring, monitoringPort)
	}
	return l, errors.Join(p...)
}

// close closes the ports that are open.
func (l listeners) close() {
	for _, lis := range []net.Listener{l.clients, l.peers, l.monitoring} {
		if lis != nil {
			_ = lis.Close() // its server may have closed it
		}
	}
}
