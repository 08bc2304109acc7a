package system

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/meter"
)

// nested hosts servers of two services in one process. Each call to the first service makes one
// network call to the second.
type nested struct {
	app           *adder // state of the first service
	first, second server
	downstream    net.Listener // listener of the second service
	dial          func(servers ...string) (*grpc.ClientConn, error)

	mu    sync.Mutex // guards conns
	conns []*grpc.ClientConn
}

// nestedIn returns a variant of base that runs two chained services.
func nestedIn(base System, name string) System {
	s := base
	s.Name = name
	s.Unary = true
	s.nested = true
	s.server = func(cfg serverConfig, app *adder, m *meter.Meter) (server, error) {
		lis, err := net.Listen("tcp", control.AnyPort)
		if err != nil {
			return nil, err
		}
		n := &nested{app: app, downstream: m.Listen(lis)}
		other := cfg
		other.group = GroupName(cfg.group, cfg.groups)
		other.peers = control.AnyPort
		if n.second, err = base.server(other, newAdder(), m); err != nil {
			return nil, err
		}
		n.dial = func(servers ...string) (*grpc.ClientConn, error) {
			return base.Dial(Target{Etcd: cfg.etcd, Group: other.group, Servers: servers}, m)
		}
		if base.Raft {
			n.first, err = base.server(cfg, app, m)
			return nestedRaft{n}, err
		}
		if app.downstream, err = n.client(lis.Addr().String()); err != nil {
			return nil, err
		}
		n.first, err = base.server(cfg, app, m)
		return n, err
	}
	return s
}

// client returns a client of the second service.
func (n *nested) client(servers ...string) (counter.CounterClient, error) {
	conn, err := n.dial(servers...)
	if err != nil {
		return nil, err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.conns = append(n.conns, conn)
	return counter.NewCounterClient(conn), nil
}

func (n *nested) serve(ctx context.Context, lis net.Listener) error {
	ctx, cancel := context.WithCancel(ctx)
	var err error
	var serving sync.WaitGroup
	serving.Go(func() {
		defer cancel()
		err = n.second.serve(ctx, n.downstream)
	})
	first := n.first.serve(ctx, lis)
	cancel()
	serving.Wait()
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, conn := range n.conns {
		conn.Close()
	}
	return errors.Join(first, err)
}

// status returns the first service's status, with the events of both.
func (n *nested) status() control.GroupStatus {
	s := n.first.status()
	other := n.second.status()
	s.Events += other.Events + other.Epoch
	return s
}

// state summarizes the calls that both services have executed.
func (n *nested) state() control.State {
	s := n.first.state()
	other := n.second.state()
	return control.State{Adds: min(s.Adds, other.Adds), Sum: min(s.Sum, other.Sum),
		History: fold(s.History, other.History)}
}

// nestedRaft is the nested server of a Raft system. The two leaders may be in different processes,
// so the first uses a retryingClient to find the second.
type nestedRaft struct{ *nested }

// peerAddr returns both peer addresses and the second service's client address, space-separated.
func (n nestedRaft) peerAddr() string {
	return fmt.Sprint(n.first.(raftServer).peerAddr(), " ", n.second.(raftServer).peerAddr(), " ", n.downstream.Addr())
}

func (n nestedRaft) join(ctx context.Context, all []control.Peer) error {
	firsts := make([]control.Peer, len(all))
	seconds := make([]control.Peer, len(all))
	downstream := &retryingClient{attempt: control.RequestTimeout}
	for i, p := range all {
		addrs := strings.Fields(p.Addr)
		if len(addrs) != 3 {
			return fmt.Errorf("join: got %q, want three addresses", p.Addr)
		}
		firsts[i] = p
		seconds[i] = p
		firsts[i].Addr, seconds[i].Addr = addrs[0], addrs[1]
		c, err := n.client(addrs[2])
		if err != nil {
			return err
		}
		downstream.servers = append(downstream.servers, c)
	}
	n.app.downstream = downstream // no race: it is read only after the first server has joined
	return errors.Join(n.second.(raftServer).join(ctx, seconds), n.first.(raftServer).join(ctx, firsts))
}
