// Command ledger runs a replica or a client of the ledger service for end-to-end tests.
//
//	ledger replica -etcd 127.0.0.1:2379 -name a -level Stable
//	ledger client -etcd 127.0.0.1:2379 -name x
//
// Package test/harness/ledger defines its control protocol. It logs to standard error and exits
// when its standard input closes. A replica also stops gracefully on SIGTERM.
package main

import (
	"context"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"strings"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
	"github.com/understudy-rpc/understudy/transport"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "ledger:", err)
		os.Exit(1)
	}
}

func run() error {
	if len(os.Args) < 2 {
		return fmt.Errorf("missing subcommand: want replica or client")
	}
	flags := flag.NewFlagSet(os.Args[1], flag.ExitOnError)
	etcd := flags.String("etcd", "", "host:port of etcd, or several separated by commas")
	name := flags.String("name", "", "name of the replica or client")
	group := flags.String("group", "journal", "group to join or call")
	relay := flags.String("via", "", "host:port of a relay for all outgoing connections")
	var replicaOptions []replica.Option
	var clientOptions []transport.Option
	flags.Func("etcd-password", "password of etcd's root user", func(s string) error {
		replicaOptions = append(replicaOptions, replica.WithEtcd(nil, "root", s))
		clientOptions = append(clientOptions, transport.WithEtcd(nil, "root", s))
		return nil
	})
	flags.Func("protocol", "newest supported protocol version, to simulate another release", func(s string) error {
		_, err := fmt.Sscan(s, &wire.Protocol)
		return err
	})
	log := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug}))
	link := process.NewLink[ledger.Command, ledger.Event](os.Stdout)
	link.Notify(ledger.Event{}) // signal that the process has started
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	switch os.Args[1] {
	case "replica":
		levelName := flags.String("level", "Reflected", "replication level of the group")
		minInSync := flags.Int("min", 1, "in-sync replicas required to accept calls; 0 for the library's default")
		host := flags.String("host", "127.0.0.1",
			"address to listen on; without -peer-tls, peers are not authenticated")
		port := flags.Int("port", 0, "port for clients; 0 picks a free one")
		peerPort := flags.Int("peer-port", 0, "port for other replicas; 0 picks a free one")
		ballast := flags.Int("ballast", 0, "bytes of padding in the initial state")
		tables := flags.Bool("tables", false, "keep the state in tables, with keys")
		tlsDir := flags.String("peer-tls", "",
			"directory with the certificate for mutual TLS between replicas; see ledger.WriteTLS")
		downstream := flags.String("downstream", "", "group that receives nested calls")
		dir := flags.String("disk", "", "journal directory")
		durability := flags.String("durability", "Sync", "journal durability: Async or Sync")
		appendDelay := flags.Duration("append-delay", 0, "duration of each unary call of -slow-client")
		slowClient := flags.String("slow-client", "", "name of the client that -append-delay applies to")
		restoreDelay := flags.Duration("restore-delay", 0, "duration of each Restore")
		flags.BoolFunc("never-primary", "mark the replica never-primary", func(string) error {
			replicaOptions = append(replicaOptions, replica.WithNeverPrimary())
			return nil
		})
		flags.BoolFunc("quorum-commit", "create the group with quorum commit", func(string) error {
			replicaOptions = append(replicaOptions, replica.WithQuorumCommit())
			return nil
		})
		flags.BoolFunc("stock-clients", "accept anonymous stock clients", func(string) error {
			replicaOptions = append(replicaOptions, replica.WithStockClients(),
				replica.WithPrincipal(replica.Anonymous))
			return nil
		})
		flags.Func("memory", "memory limit in bytes", func(s string) error {
			limit, err := strconv.Atoi(s)
			replicaOptions = append(replicaOptions, replica.WithMemoryLimit(limit))
			return err
		})
		_ = flags.Parse(os.Args[2:])
		level, err := understudy.ParseLevel(*levelName)
		if err != nil {
			return err
		}
		r := &member{
			service: ledger.New(*ballast), link: link, group: *group, tables: *tables, options: replicaOptions,
			host: *host, port: *port, peerPort: *peerPort, relay: *relay, tlsDir: *tlsDir,
			downstream: *downstream, dir: *dir, durability: *durability,
		}
		r.service.AppendDelay, r.service.RestoreDelay, r.service.SlowClient = *appendDelay, *restoreDelay, *slowClient
		go func() {
			defer cancel()
			if err := link.Serve(ctx, os.Stdin, r.handle); err != nil {
				log.Error("control connection failed", "err", err)
			}
		}()
		return r.serve(ctx, *etcd, *name, level, *minInSync, log)
	case "client":
		stock := flags.String("stock", "", "comma-separated addresses of replicas to call without the library")
		seeds := flags.String("seeds", "", "comma-separated addresses of replicas to ask instead of etcd")
		flags.BoolFunc("fan-out", "send every request to all replicas", func(string) error {
			clientOptions = append(clientOptions, transport.WithFanOut())
			return nil
		})
		_ = flags.Parse(os.Args[2:])
		c := newClient(*name, *relay, link)
		clientOptions = append(clientOptions, transport.WithLogger(log), transport.WithMonitor(&c.monitor))
		var err error
		switch {
		case *stock != "":
			c.conn, err = connectStock(*stock)
		case *seeds != "":
			clientOptions = append(clientOptions, transport.WithSeeds(strings.Split(*seeds, ",")...))
			c.conn, err = connect("", *group, "", c.dial, clientOptions...)
		default:
			c.conn, err = connect(*etcd, *group, *relay, c.dial, clientOptions...)
		}
		if err != nil {
			return err
		}
		defer c.conn.Close()
		return link.Serve(ctx, os.Stdin, c.handle)
	default:
		return fmt.Errorf("%q is neither replica nor client", os.Args[1])
	}
}
