// Command etcd runs one etcd node for tests that kill, suspend and restart a real process.
//
// It prints "ready <host:port>" once it is serving. It exits when its standard input closes, so
// that it never outlives the test.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"

	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/storage/wal"

	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

var snapshotCount = flag.Uint64("snapshot-count", embed.NewConfig().SnapshotCount, "Raft entries between snapshots")

func main() {
	dir := flag.String("dir", "", "data directory")
	addr := flag.String("addr", "127.0.0.1:0", "host:port for clients")
	name := flag.String("name", embed.DefaultName, "name of this node")
	peer := flag.String("peer", "127.0.0.1:0", "host:port for the other nodes")
	nodes := flag.String("nodes", "",
		"comma-separated name=http://host:port of all nodes (default: a single node)")
	tick := flag.Uint("tick", 10, "milliseconds between heartbeats")
	elect := flag.Uint("election", 100, "election timeout in milliseconds")
	fsync := flag.Bool("fsync", false, "fsync before answering")
	flag.Parse()
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(3)
	}()
	if err := serve(*dir, *addr, *name, *peer, *nodes, *tick, *elect, *fsync); err != nil {
		fmt.Fprintln(os.Stderr, "etcd:", err)
		os.Exit(1)
	}
}

func serve(dir, addr, name, peer, nodes string, tick, elect uint, fsync bool) error {
	if dir == "" {
		return errors.New("-dir is required")
	}
	wal.SegmentSizeBytes = 1 << 20 // the default preallocates 64 MiB, and tests copy the data
	etcd, err := etcdnode.Start(context.Background(), etcdnode.Config{
		Listen: addr, Peers: peer, Dir: dir,
		Change: func(cfg *embed.Config) {
			cfg.Name = name
			cfg.TickMs = tick
			cfg.ElectionMs = elect
			cfg.UnsafeNoFsync = !fsync
			cfg.SnapshotCount = *snapshotCount
			cfg.InitialCluster = nodes
			if nodes == "" {
				cfg.InitialCluster = cfg.InitialClusterFromName(name)
			}
		},
	})
	if err != nil {
		return err
	}
	fmt.Println("ready", etcd.Addr)
	return errors.Join(<-etcd.Server.Err(), etcd.Stop())
}
