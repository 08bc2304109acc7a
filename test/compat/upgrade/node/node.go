// Package node runs a service as a replica or as a mirror, for the tests of package upgrade.
package node

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"io"
	"log"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/journal/archive/mirror"
	"github.com/understudy-rpc/understudy/journal/archive/mirror/postgres"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
)

// Group is the name of the service.
const Group = "shop"

// failureTimeout is long, because the groups of several tests share a few cores.
const failureTimeout = 5 * time.Second

var (
	name       = flag.String("name", "", "the replica's `name`")
	etcd       = flag.String("etcd", "", "the `address` of etcd")
	addr       = flag.String("addr", "", "the `address` for clients")
	peerAddr   = flag.String("peer-addr", "", "the `address` for peers")
	reportAddr = flag.String("report-addr", "", "the `address` at which HTTP returns a Report")
	journalDir = flag.String("journal", "", "the data `directory`")
	archiveDir = flag.String("archive", "", "the `directory` of the archive")
	waits      = flag.Bool("no-bootstrap", false, "wait for a restore")
	hasStock   = flag.Bool("stock-clients", false, "accept stock clients")
	database   = flag.String("mirror", "", "run as a mirror in the database with this `URL`")
	accepted   = flag.Uint64("mirror-accept", 0, "the `ID` of a restored group")
)

// A Report is the part of a replica's status that the tests read.
type Report struct {
	IsPrimary  bool
	InSync     int
	Executed   uint64
	Mismatches uint64
	Quarantine string
	Dead       int // timers and tasks
	State      replica.StateStatus
}

// Main runs the service until SIGTERM, or until the standard input ends.
func Main(kind replica.Kind, desc *grpc.ServiceDesc) {
	flag.Parse()
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin) // an error also means that the test has ended
		os.Exit(0)
	}()

	run := runReplica
	if *database != "" {
		run = runMirror
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	err := run(ctx, kind, func(r grpc.ServiceRegistrar) { r.RegisterService(desc, struct{}{}) })
	stop()
	if err != nil {
		log.Fatal(err)
	}
}

func runMirror(ctx context.Context, kind replica.Kind, register func(grpc.ServiceRegistrar)) error {
	store, err := archive.OpenDir(*archiveDir)
	if err != nil {
		return err
	}
	sink, err := postgres.Open(*database, Group, "")
	if err != nil {
		return err
	}
	return mirror.Run(ctx, store, sink, Group, kind, register, mirror.WithAcceptedGroup(*accepted),
		mirror.WithReplicaOptions(replica.WithPrincipal(replica.Anonymous)))
}

func runReplica(ctx context.Context, kind replica.Kind, register func(grpc.ServiceRegistrar)) (err error) {
	clients, clientErr := net.Listen("tcp", *addr)
	peers, peerErr := net.Listen("tcp", *peerAddr)
	reports, reportErr := net.Listen("tcp", *reportAddr)
	store, storeErr := archive.OpenDir(*archiveDir)
	onDisk, diskErr := disk.Open(*journalDir, disk.Sync)
	if err := errors.Join(clientErr, peerErr, reportErr, storeErr, diskErr); err != nil {
		return err
	}
	j, err := archive.Wrap(onDisk, store)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, j.Close()) }()

	options := []replica.Option{replica.WithName(*name), replica.WithJournal(j),
		replica.WithPrincipal(replica.Anonymous),
		replica.WithFailureTimeout(failureTimeout), replica.WithPeerListener(peers, nil, nil),
		replica.WithLogger(slog.New(slog.NewTextHandler(os.Stderr, nil)))}
	options = append(options, newestOptions()...)
	if *hasStock {
		options = append(options, replica.WithStockClients())
	}
	if *waits {
		options = append(options, replica.WithoutBootstrap())
	}
	r, err := replica.New(context.WithoutCancel(ctx), "etcd://"+*etcd+"/"+Group, kind, options...)
	if err != nil {
		return err
	}
	go func() { _ = http.Serve(reports, reporter(r)) }() // ends with the process

	server := grpc.NewServer(interceptor.ServerOptions(r)...)
	register(r.Registrar(server))
	return r.Serve(ctx, server, clients)
}

func reporter(r *replica.Replica) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		s := r.Status()
		report := Report{IsPrimary: s.Role == replica.RolePrimary, InSync: len(s.InSync),
			Executed: uint64(s.Executed), Mismatches: s.Mismatches, Quarantine: s.Quarantine, Dead: s.Timers.Dead,
			State: s.State}
		_ = json.NewEncoder(w).Encode(report) // the test asks again
	}
}
