package main

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/bench/pausenode"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The costs. Those of etcd are as its client sees them.
const (
	hop       = 500 * time.Microsecond
	fsync     = 2 * time.Millisecond
	etcdRead  = 2 * time.Millisecond
	etcdWrite = 5 * time.Millisecond
)

// The hosts other than the backups.
const (
	primary = "replica0"
	writer  = "writer"
	silent  = "silent"
)

type clientKind string

const (
	library clientKind = "library"
	stock   clientKind = "stock"
)

type group struct {
	*understudytest.Cluster
	t *testing.T
}

func startGroup(t *testing.T) *group {
	var disks []*fakedisk.Disk
	t.Cleanup(func() { // after the replicas have stopped
		for _, d := range disks {
			d.Crash()
		}
	})
	options := func(string) []replica.Option {
		disk := fakedisk.NewUnlimited(journal.Sync, fsync)
		disks = append(disks, disk)
		return append(pausenode.Options(), replica.WithJournal(disk.Open()), replica.WithStockClients(),
			replica.WithPrincipal(replica.Anonymous))
	}

	g := &group{t: t}
	g.Cluster = understudytest.New(t, 3, pausenode.Register, understudytest.Tables(pausenode.Tables()...),
		understudytest.Load(nil), understudytest.EachReplica(options),
		understudytest.WrapElection(func(_ string, e election.Election) election.Election { return slowWrites{e} }))
	g.Store().SetLatency(etcdRead / 2)

	hosts := []string{primary, "replica1", "replica2", writer, silent}
	for _, from := range hosts {
		for _, to := range hosts {
			link := simnet.Link{From: from, To: to}
			g.Network().Slow(link, hop-g.baseLatency(link))
		}
	}
	return g
}

// baseLatency measures the latency that simnet derives from the names of a link's hosts.
func (g *group) baseLatency(link simnet.Link) time.Duration {
	network := simnet.New()
	lis, err := network.Listen(link.To)
	g.check(err)
	defer lis.Close()

	sender, err := network.Dialer(link.From)(g.t.Context(), lis.Addr().String())
	g.check(err)
	defer sender.Close()
	receiver, err := lis.Accept()
	g.check(err)
	defer receiver.Close()

	began := time.Now()
	message := []byte{0}
	_, err = sender.Write(message)
	g.check(err)
	_, err = receiver.Read(message)
	g.check(err)
	return time.Since(began)
}

// slowWrites makes the writes of a failover cost more than the store's latency, which is a read's.
type slowWrites struct{ election.Election }

func (s slowWrites) Elect(ctx context.Context, self election.Registration, seen uint64, keep bool) (uint64, error) {
	time.Sleep(etcdWrite - etcdRead)
	return s.Election.Elect(ctx, self, seen, keep)
}

func (s slowWrites) RemoveInSync(ctx context.Context, epoch uint64, members ...election.Member) error {
	time.Sleep(etcdWrite - etcdRead)
	return s.Election.RemoveInSync(ctx, epoch, members...)
}

func (g *group) check(err error) {
	g.t.Helper()
	if err != nil {
		g.t.Fatal(err)
	}
}

// dial connects a client. A stock client calls a backup.
func (g *group) dial(host string, kind clientKind) kv.KVClient {
	if kind == stock {
		return kv.NewKVClient(g.DialStock(host, []int{2}))
	}
	return kv.NewKVClient(g.Dial(host))
}

func (g *group) write(client kv.KVClient) {
	ctx, cancel := context.WithTimeout(g.t.Context(), time.Minute)
	defer cancel()
	_, err := client.Put(ctx, &kv.Record{Key: "written"})
	g.check(err)
}

// startReader starts a library client that reads until the trial ends.
func (g *group) startReader() {
	const interval = 5 * time.Millisecond

	client := g.dial(silent, library)
	g.write(client)

	var reading sync.WaitGroup
	g.t.Cleanup(reading.Wait)
	reading.Go(func() {
		for ctx := g.t.Context(); ctx.Err() == nil; time.Sleep(interval) {
			_, _ = client.Get(ctx, &kv.GetRequest{Key: "read"}) // it fails once the client is frozen
		}
	})
}

func (g *group) freezeIdleClient() {
	g.write(g.dial(silent, library))
	time.Sleep(time.Second)
	g.freeze(silent)
}

// freeze holds the traffic of a host, whose connections stay open.
func (g *group) freeze(host string) {
	g.Network().Pause(host)
	g.t.Cleanup(func() { g.Network().Resume(host) })
}

func (g *group) killPrimary() {
	g.Crash(0)
	g.t.Cleanup(func() { g.Reap(0) })
}

func (g *group) freezeReaderAndKillPrimary() {
	g.freeze(silent)
	g.killPrimary()
}

// loseMachine silences the primary and the reader, without closing a connection.
func (g *group) loseMachine() {
	g.Link(0).Partition()
	g.t.Cleanup(g.Link(0).Heal)
	g.freeze(primary)
	g.freeze(silent)
}
