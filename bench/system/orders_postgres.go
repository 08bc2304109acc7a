package system

import (
	"context"
	"net"
	"path/filepath"
	"slices"

	"github.com/jackc/pgx/v5/pgxpool"
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/shop"
	"github.com/understudy-rpc/understudy/internal/procmem"
	"github.com/understudy-rpc/understudy/test/harness/pgproc"
)

// postgresSettings keep all rows in memory, postpone every checkpoint beyond the run, and let
// concurrent commits share a sync. One of the two standbys must sync each commit.
var postgresSettings = []string{
	"--shared_buffers=1GB", "--max_wal_size=8GB", "--checkpoint_timeout=30min", "--jit=off",
	"--random_page_cost=1.1", "--commit_delay=2000", "--synchronous_standby_names=ANY 1 (*)",
}

// postgresSystem returns one gRPC server with the settings of the compared systems, in front of a
// primary and two standbys of PostgreSQL. Their CPU time counts as that of the server. With inSQL,
// the logic of an order runs as one SQL statement instead of in Go.
func postgresSystem(name string, inSQL bool) System {
	// Production means that the processes get no heap ballast, and Disk that the logs are durable.
	return System{
		Name: name, Production: true, Disk: true, Workload: Workload{Shop: true, Postgres: true}, Dial: dialWithTLS,
		server: func(cfg serverConfig, app *adder, m *meter.Meter) (server, error) {
			// Collect garbage as rarely as server.Main does for Understudy's replicas.
			procmem.KeepHeadroom()
			// plain is an unreplicated server. app only counts the writes, which the parent checks.
			s := &postgresServer{plain: plain{adder: app}}
			pool, err := s.startDatabases(context.Background(), cfg.dir, m)
			// Use TLS, and the fixed flow-control windows and stream workers of Understudy's
			// servers.
			s.server = grpc.NewServer(slices.Concat(serverCredentials(true), staticWindows,
				[]grpc.ServerOption{grpc.NumStreamWorkers(streamWorkers)})...)
			shop.RegisterShopServer(s.server, shop.Postgres{Pool: pool, InSQL: inSQL, OnWrite: app.countWrite})
			return s, err
		},
	}
}

type postgresServer struct {
	plain
	databases []*pgproc.Server // the primary comes first
}

// startDatabases starts the primary and its two standbys, and returns a pool of TLS connections to
// the primary, which is large enough to give each caller its own.
func (s *postgresServer) startDatabases(ctx context.Context, dir string, m *meter.Meter) (*pgxpool.Pool, error) {
	certificates := filepath.Join(dir, ReplicaTLSDir)
	// Write a self-signed certificate for the host name postgres, as tls.crt and tls.key.
	if err := writeCertificates(certificates, newCertificate("bench", "postgres")); err != nil {
		return nil, err
	}
	primary, err := pgproc.Start(ctx, filepath.Join(dir, "a"), append(postgresSettings, "--ssl=on",
		"--ssl_cert_file="+certificates+"/tls.crt", "--ssl_key_file="+certificates+"/tls.key")...)
	if err != nil {
		return nil, err
	}
	s.databases = append(s.databases, primary)
	// Count the CPU time of each database as that of this process.
	m.Include(primary.PID())

	for _, name := range []string{"b", "c"} {
		standby, err := primary.StartStandby(ctx, filepath.Join(dir, name))
		if err != nil {
			return nil, err
		}
		s.databases = append(s.databases, standby)
		m.Include(standby.PID())
	}
	if _, err := primary.Query(ctx, shop.PostgresSchema); err != nil {
		return nil, err
	}
	return pgxpool.New(ctx, primary.URL()+"?sslmode=require&pool_max_conns=64")
}

// serve serves until ctx ends, and then stops the databases.
func (s *postgresServer) serve(ctx context.Context, lis net.Listener) error {
	for _, d := range s.databases {
		defer d.Close()
	}
	return s.plain.serve(ctx, lis)
}
