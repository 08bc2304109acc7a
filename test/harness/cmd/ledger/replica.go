package main

import (
	"context"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"reflect"
	"runtime/metrics"
	"strconv"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
	"github.com/understudy-rpc/understudy/transport"
)

// member is the state of a replica process.
type member struct {
	service    *ledger.Service
	link       *ledger.Link
	group      string
	host       string
	port       int    // for clients; 0 picks a free port
	peerPort   int    // for other replicas; 0 picks a free port
	relay      string // "" for none
	tlsDir     string // "" for plaintext among the replicas
	downstream string // group that receives nested calls, if any
	dir        string // journal directory, if any
	durability string // Async or Sync
	tables     bool
	options    []replica.Option
	dialled    netfault.ConnSet
	replica    *replica.Replica
}

// serve runs the replica until ctx is done or the process receives SIGTERM.
func (m *member) serve(
	ctx context.Context, etcd, name string, level understudy.Level, minInSync int, log *slog.Logger,
) error {
	lis, err := m.listen(m.port)
	if err != nil {
		return err
	}
	defer lis.Close()
	peers, err := m.listen(m.peerPort)
	if err != nil {
		return err
	}
	defer peers.Close()
	client, server, err := ledger.ReadTLS(m.tlsDir)
	if err != nil {
		return err
	}
	options := []replica.Option{
		replica.WithName(name), replica.WithLevel(level), replica.WithLogger(log),
		replica.WithJournal(new(journal.Memory)),
		replica.WithPeerListener(peers, client, server), replica.WithPeerDialer(m.dialled.Track(netfault.DialTCP)),
		replica.WithFailoverHook(func(f replica.Failover) { m.link.Notify(ledger.Event{Failover: &f}) }),
	}
	if minInSync != 0 {
		options = append(options, replica.WithMinInSync(minInSync))
	}
	options = append(options, m.options...)
	if m.tlsDir == "" && !net.ParseIP(m.host).IsLoopback() {
		options = append(options, replica.WithInsecurePeers())
	}
	if m.relay != "" {
		client, err := dialEtcd(m.relay, strings.Split(etcd, ","))
		if err != nil {
			return err
		}
		defer client.Close()
		options = append(options, replica.WithPeerDialer(m.dialled.Track(netfault.Via(m.relay))),
			replica.WithStore(election.NewEtcdStore(client)))
	}
	if m.dir != "" {
		j, err := disk.Open(m.dir, durabilities[m.durability])
		if err != nil {
			return err
		}
		defer j.Close()
		options = append(options, replica.WithJournal(j))
	}
	if m.downstream != "" {
		conn, err := connect(etcd, m.downstream, m.relay, m.dialled.Track(netfault.Via(m.relay)),
			transport.WithHandlerCallsOnly(), transport.WithLogger(log))
		if err != nil {
			return err
		}
		defer conn.Close()
		m.service.SetDownstream(ledger.NewClient(conn), m.group)
	}
	kind := replica.State(m.service)
	if m.tables {
		var keys []replica.Option
		kind, keys = m.service.UseTables()
		options = append(options, keys...)
	}
	m.replica, err = replica.New(ctx, "etcd://"+etcd+"/"+m.group, kind, options...)
	if err != nil {
		return err
	}
	s := grpc.NewServer(append(interceptor.ServerOptions(m.replica), permitStockPings)...)
	m.service.Register(m.replica.Registrar(s))
	m.link.Notify(ledger.Event{Addr: lis.Addr().String()})
	go m.watch(ctx)
	terminated := make(chan os.Signal, 1)
	signal.Notify(terminated, syscall.SIGTERM)
	go func() {
		<-terminated
		log.Info("received SIGTERM; stopping gracefully")
		s.GracefulStop()
	}()
	return m.replica.Serve(ctx, s, lis)
}

func (m *member) listen(port int) (net.Listener, error) {
	return net.Listen("tcp", net.JoinHostPort(m.host, strconv.Itoa(port)))
}

// watch notifies the test whenever the replica's role or view of the group changes.
func (m *member) watch(ctx context.Context) {
	var reported replica.Status
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for {
		now := m.replica.Status()
		part := replica.Status{Role: now.Role, Name: now.Name, Primary: now.Primary, Epoch: now.Epoch,
			InSync: now.InSync, StoreError: now.StoreError}
		if !reflect.DeepEqual(part, reported) {
			m.link.Notify(ledger.Event{Status: &now})
			reported = part
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}

func (m *member) handle(ctx context.Context, c ledger.Command) (ledger.Event, error) {
	switch c.Do {
	case ledger.DoDump:
		d := m.dump(ctx)
		return ledger.Event{Dump: &d}, nil
	case ledger.DoDigest:
		d := m.dump(ctx)
		d.Entries = nil
		return ledger.Event{Dump: &d}, nil
	case ledger.DoExecuted:
		return m.awaitExecuted(ctx, c.Count)
	case ledger.DoDisk:
		return ledger.Event{}, disturb(*c.Disk)
	case ledger.DoHalfOpen:
		m.dialled.HalfOpen()
		return ledger.Event{}, nil
	}
	if c.Do == ledger.DoClock {
		return handleClock(c)
	}
	return ledger.Event{}, process.Unknown(c)
}

func (m *member) dump(ctx context.Context) ledger.Dump {
	if m.tables {
		return ledger.DumpTables(m.replica.ReadContext(ctx))
	}
	return m.service.Dump()
}

// awaitExecuted waits until the replica has executed count turns.
func (m *member) awaitExecuted(ctx context.Context, count uint64) (ledger.Event, error) {
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for {
		now := m.replica.Status()
		if now.Executed >= count {
			heap := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
			metrics.Read(heap)
			return ledger.Event{Status: &now, Heap: heap[0].Value.Uint64()}, nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return ledger.Event{Status: &now}, ctx.Err()
		}
	}
}
