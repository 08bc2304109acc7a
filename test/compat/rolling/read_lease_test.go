//go:build unix

package rolling

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
	"github.com/understudy-rpc/understudy/transport"
)

const (
	primaryLease = time.Second // at the default failure timeout
	readInterval = 5 * time.Millisecond

	// maxAttempts limits the repetitions of a case on a machine that is so busy that the primary's
	// lease ends before it has answered a read.
	maxAttempts = 5
)

// builds says which build, "old" or "new", each replica runs when the primary is cut off.
type builds struct{ primary, successor, other string }

// The primary loses its backups and etcd, but keeps a client that the successor cannot reach. That
// client must not miss a write that the successor has acknowledged, whichever build each replica
// runs.
func TestDeposedPrimaryOfEitherBuildServesNoStaleRead(t *testing.T) {
	if *oldBinary == "" {
		t.Skip("needs an earlier build: run make suite NAME=compatibility")
	}

	for _, b := range []builds{
		{primary: "old", successor: "new", other: "new"},
		{primary: "new", successor: "old", other: "old"},
		{primary: "new", successor: "new", other: "new"},
		{primary: "old", successor: "new", other: "old"},
		{primary: "new", successor: "new", other: "old"},
		{primary: "new", successor: "old", other: "new"},
	} {
		t.Run(fmt.Sprintf("primary=%s,successor=%s,other=%s", b.primary, b.successor, b.other), func(t *testing.T) {
			served := 0
			for i := 0; served == 0 && i < maxAttempts && !t.Failed(); i++ {
				t.Run("attempt", func(t *testing.T) { served = readAtDeposedPrimary(t, b) })
			}

			if served == 0 && !t.Failed() {
				t.Errorf("the deposed primary has served no read in any of %d attempts", maxAttempts)
			}
		})
	}
}

// readAtDeposedPrimary cuts off the primary of a new group, and fails the test if a read is stale.
// It returns the number of reads that the deposed primary answered during the partition.
func readAtDeposedPrimary(t *testing.T, b builds) (served int) {
	n := newNetwork(t)
	c := cluster.New(t, understudy.Stable)
	writer := c.StartClient("writer", "-via", n.router("writer"))
	primary := startMixedGroup(c, n, b)

	writer.Load(cluster.Steady)
	writer.Await(1)
	writer.Idle()

	reader := dialLedger(t, c, n.router("reader"))
	if r := read(t.Context(), reader); r.Code != codes.OK {
		t.Fatalf("the first read failed: %s", r.Text)
	}

	// Without its backups, the primary answers only an attached session, and only if no entry
	// awaits an acknowledgement.
	c.Poll("all sessions are attached and all entries are stable", func() bool {
		s, _ := primary.Inspect()
		return s.Detached == 0 && s.Stable == s.Ordered
	})
	if c.Primary() != primary {
		t.Skip("the group failed over before the partition")
	}

	links := n.isolate(c, primary)
	stop := startReads(t, reader)
	isolatedAt := c.Now()

	writer.Load(cluster.Steady)
	writer.Await(1)
	writtenAt := c.Now()

	// Keep reading until every lease of the deposed primary has ended. Then heal the network, so
	// that the reads that are waiting return their results too.
	c.Sleep(primaryLease)
	healedAt := c.Now()
	for _, link := range links {
		link.Heal()
		link.Resume()
	}
	reads := stop()
	c.Finish().NoneFailed()
	checkReads(t, reads, writer.Calls())

	for _, r := range reads {
		if r.Code == codes.OK && r.End < healedAt {
			served++
		}
	}
	t.Logf("the deposed primary served %d of %d reads; the successor acknowledged a write after %v",
		served, len(reads), (writtenAt - isolatedAt).Round(time.Millisecond))
	return served
}

// startMixedGroup starts three replicas and returns the primary, b. Only a can succeed it.
func startMixedGroup(c *cluster.Cluster, n *network, b builds) (primary *cluster.Replica) {
	binaries := map[string]string{"old": *oldBinary, "new": c.UseBinary(*oldBinary)}
	start := func(name, build string, args ...string) *cluster.Replica {
		c.UseBinary(binaries[build])
		return c.StartReplica(name, append(args, "-min", "2", "-via", n.router(name))...)
	}

	// As in an upgrade, the old build creates the group. It might be unable to join a newer one.
	successor := start("a", "old")
	c.AwaitPrimary(0)
	primary = start("b", b.primary)
	start("c", b.other, "-never-primary")
	c.AwaitInSync(names...)

	successor.Terminate()
	c.UseBinary(binaries[b.successor])
	successor.Start()
	c.AwaitInSync(names...)
	return primary
}

// dialLedger connects the test process to the group and to etcd through a router.
func dialLedger(t *testing.T, c *cluster.Cluster, router string) ledger.Client {
	dialer := grpc.WithContextDialer(netfault.Via(router))
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints: []string{c.Etcd.Addr()}, Logger: zap.NewNop(), DialOptions: []grpc.DialOption{dialer},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { etcd.Close() })

	conn, err := grpc.NewClient("replicated://"+c.Etcd.Addr()+"/journal",
		append(interceptor.DialOptions(transport.WithStore(election.NewEtcdStore(etcd))),
			grpc.WithTransportCredentials(insecure.NewCredentials()), dialer)...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return ledger.NewClient(conn)
}

// read reads the length of the ledger, and returns it as the call's Position.
func read(ctx context.Context, reader ledger.Client) ledger.Call {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()

	start := process.Now()
	length, err := reader.Length(ctx)
	s := status.Convert(err)
	return ledger.Call{Start: start, End: process.Now(), Position: length, Code: s.Code(), Text: s.Message()}
}

// startReads begins a read every readInterval, even while earlier ones wait. stop begins no more,
// and returns all reads once they have ended.
func startReads(t *testing.T, reader ledger.Client) (stop func() []ledger.Call) {
	var (
		running sync.WaitGroup
		mu      sync.Mutex // guards reads
		reads   []ledger.Call
	)
	record := func() {
		r := read(t.Context(), reader)
		mu.Lock()
		defer mu.Unlock()
		reads = append(reads, r)
	}

	starting, cancel := context.WithCancel(t.Context())
	running.Go(func() {
		for ; starting.Err() == nil; time.Sleep(readInterval) {
			running.Go(record)
		}
	})

	return func() []ledger.Call {
		cancel()
		running.Wait()
		return reads
	}
}

// checkReads fails the test at the first read that misses a write that was acknowledged before the
// read began, or that has an unexpected error.
func checkReads(t *testing.T, reads, writes []ledger.Call) {
	for _, r := range reads {
		// The deposed primary is below its floor, so it may refuse a call.
		if r.Code == codes.Unavailable {
			continue
		}
		if r.Code != codes.OK {
			t.Fatalf("a read failed with %v: %s", r.Code, r.Text)
		}

		for _, w := range writes {
			if w.End < r.Start && r.Position < w.Position {
				t.Fatalf("stale read: it returned %d, but began %v after write %d was acknowledged",
					r.Position, r.Start-w.End, w.Position)
			}
		}
	}
}

// A network relays the connections of each process over one link per address that it dials.
type network struct {
	t *testing.T

	mu    sync.Mutex // guards links
	links map[route]*netfault.Link
}

// A route leads from the named process to an address.
type route struct{ from, to string }

func newNetwork(t *testing.T) *network { return &network{t: t, links: map[route]*netfault.Link{}} }

// router returns the address of a new relay for the named process.
func (n *network) router(from string) string {
	router, err := netfault.NewRouter(func(to string) *netfault.Link { return n.link(from, to) })
	if err != nil {
		n.t.Fatal(err)
	}
	n.t.Cleanup(router.Close)
	return router.Addr()
}

func (n *network) link(from, to string) *netfault.Link {
	n.mu.Lock()
	defer n.mu.Unlock()

	r := route{from, to}
	if n.links[r] == nil {
		n.links[r] = new(netfault.Link)
	}
	return n.links[r]
}

// isolate separates the primary and the reader from all other processes, and returns the links that
// it has broken.
//
// The reader's links and those to etcd fall silent, so the backups keep the reader's session. The
// others close, so the backups campaign at once, while the primary's leases are still valid.
func (n *network) isolate(c *cluster.Cluster, primary *cluster.Replica) []*netfault.Link {
	silent := []*netfault.Link{n.link("reader", c.Etcd.Addr()), n.link(primary.Name, c.Etcd.Addr())}
	closed := []*netfault.Link{n.link("writer", primary.Addr())}
	for _, name := range names {
		if backup := c.Replica(name); backup != primary {
			silent = append(silent, n.link("reader", backup.Addr()))
			closed = append(closed, n.link(name, primary.PeerAddr()), n.link(primary.Name, backup.PeerAddr()))
		}
	}

	for _, link := range silent {
		link.Stall()
	}
	for _, link := range closed {
		link.Partition()
	}
	return append(silent, closed...)
}
