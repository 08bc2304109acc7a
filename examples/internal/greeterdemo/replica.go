package greeterdemo

import (
	"context"
	"io"
	"log/slog"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
)

// replicaMain is the subcommand replica.
func replicaMain(service Service, cfg replicaConfig, in io.Reader, out, errOut io.Writer) int {
	s := newServed(service)
	return s.Run(cfg.ReplicaConfig, in, out, errOut, func(ctx context.Context, told func(replica.Failover)) error {
		return s.serve(ctx, cfg, demo.Logger(errOut, cfg.Verbose), told)
	})
}

// served is what this process serves.
type served struct {
	demo.Replica
	greeter *lockedService
}

func newServed(service Service) *served {
	g := &lockedService{Service: service}
	return &served{Replica: demo.Replica{State: func() any { return g }}, greeter: g}
}

// serve serves the greeter until ctx ends, with TLS, probes, metrics and a journal as configured.
func (s *served) serve(ctx context.Context, cfg replicaConfig, log *slog.Logger, told func(replica.Failover)) error {
	lis, err := net.Listen("tcp", cfg.listen)
	if err != nil {
		return err
	}
	defer lis.Close()
	peers, err := net.Listen("tcp", cfg.Peers)
	if err != nil {
		return err
	}
	defer peers.Close()
	creds, reachable, err := cfg.tls.serve(peers)
	if err != nil {
		return err
	}
	observer, stopMetrics, err := answerMetrics(cfg.metrics)
	if err != nil {
		return err
	}
	defer stopMetrics()
	statuses := health.NewServer()
	options := append(cfg.Options(), reachable, replica.WithHealthServer(statuses), replica.WithLogger(log),
		replica.WithFailoverHook(func(f replica.Failover) { told(f); observer.Failover(f) }))
	if cfg.advertise != "" {
		options = append(options, replica.WithAdvertiseAddr(cfg.advertise))
	}
	if cfg.replace != "" {
		options = append(options, replica.WithReplaceGroup(cfg.replace))
	}
	if cfg.etcdTLS != "" {
		etcd, err := cfg.etcdTLS.client()
		if err != nil {
			return err
		}
		options = append(options, replica.WithEtcd(etcd, "", "")) // it knows users by their certificates
	}
	durability := disk.Sync
	if cfg.async {
		durability = disk.Async
	}
	for _, kept := range []struct {
		folder string
		as     func(journal.Journal) replica.Option
	}{{cfg.journal, replica.WithJournal}, {cfg.recover, replica.WithRecoverFrom}} {
		if kept.folder == "" {
			continue
		}
		j, err := disk.Open(kept.folder, durability)
		if err != nil {
			return err
		}
		defer j.Close()
		options = append(options, kept.as(j))
	}
	r, err := replica.New(ctx, "etcd://"+cfg.Etcd+"/"+cfg.Group, replica.State(s.greeter), options...)
	if err != nil {
		return err
	}
	s.Joined(r)
	if err := observer.Replica(r); err != nil {
		return err
	}
	stopProbes, err := answerProbes(cfg.health, statuses)
	if err != nil {
		return err
	}
	defer stopProbes()
	server := grpc.NewServer(append(interceptor.ServerOptions(r), creds)...)
	helloworld.RegisterGreeterServer(r.Registrar(server), s.greeter)
	return r.Serve(ctx, server, lis)
}
