package system

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/shop"
)

// The Raft systems replicate the same adder as Understudy. Clients call the leader over plain gRPC.
// Its handler proposes the request and replies with the result of applying it.

// raftServer is a server that needs the full member list before it can start. join is called once.
type raftServer interface {
	// peerAddr returns the address that the other servers dial.
	peerAddr() string
	join(ctx context.Context, all []control.Peer) error
}

// consensusNode is one node of a Raft system. It is safe for concurrent use.
type consensusNode interface {
	// add replicates a request and returns the result of applying it locally. errNotLeader means
	// that the request was not proposed. After any other error the outcome is unknown.
	add(context.Context, *counter.AddRequest) (int64, error)
	status() control.GroupStatus
	state() control.State
	close()
}

// errNotLeader means that the request was not executed and can be retried on another server.
var errNotLeader = status.Error(codes.FailedPrecondition, "not the leader")

// nodeStarter reserves a node's address and returns a function that starts the node. The steps are
// separate because each node needs all addresses to start.
type nodeStarter func(cfg serverConfig, app *adder, m *meter.Meter) (addr string, start startNode, err error)

type startNode func(ctx context.Context, self control.Peer, all []control.Peer) (consensusNode, error)

// raftSystem returns a system whose nodes are created by starter. Its servers and its client have
// Understudy's flow-control windows, which any gRPC service can set.
func raftSystem(name string, starter nodeStarter, opts ...grpc.ServerOption) System {
	return System{
		Name: name, Replicated: true, Raft: true, Dial: dialWindows,
		server: func(cfg serverConfig, app *adder, m *meter.Meter) (server, error) {
			addr, start, err := starter(cfg, app, m)
			if err != nil {
				return nil, err
			}
			s := &consensusServer{adder: app, name: cfg.name, addr: addr, start: start}
			s.server = grpc.NewServer(slices.Concat(serverCredentials(cfg.tls), staticWindows, opts)...)
			counter.RegisterCounterServer(s.server, s)
			counter.RegisterStreamsServer(s.server, s)
			if app.KV {
				kv.RegisterKVServer(s.server, raftKV{server: s})
			}
			if app.Shop {
				shop.RegisterShopServer(s.server, raftShop{server: s})
			}
			return s, nil
		},
	}
}

// consensusServer exposes a node as a gRPC Counter service.
type consensusServer struct {
	*adder     // also provides UnimplementedCounterServer
	server     *grpc.Server
	name, addr string
	start      startNode
	node       atomic.Pointer[consensusNode] // nil until it has joined
}

func (s *consensusServer) peerAddr() string { return s.addr }

func (s *consensusServer) join(ctx context.Context, all []control.Peer) error {
	for _, self := range all {
		if self.Name == s.name {
			node, err := s.start(ctx, self, all)
			if err == nil {
				s.node.Store(&node)
			}
			return err
		}
	}
	return errors.New("join: this server is not in the member list")
}

// Add implements counter.CounterServer.
func (s *consensusServer) Add(ctx context.Context, r *counter.AddRequest) (*counter.AddReply, error) {
	node := s.node.Load()
	if node == nil {
		return nil, errNotLeader
	}
	if s.downstream != nil {
		if err := s.callDownstream(ctx, *node, r); err != nil {
			return nil, asStatus(err)
		}
	}
	value, err := (*node).add(ctx, r)
	if err != nil {
		return nil, asStatus(err)
	}
	return &counter.AddReply{Value: value}, nil
}

// AddEach implements counter.StreamsServer. Each message is a log entry. Unlike Understudy's
// streams, this one ends with its leader.
func (s *consensusServer) AddEach(stream grpc.BidiStreamingServer[counter.AddRequest, counter.AddReply]) error {
	for {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}

		reply, err := s.Add(stream.Context(), r)
		if err != nil {
			return err
		}
		reply.Padding = r.GetPadding()
		if err := stream.Send(reply); err != nil {
			return err
		}
	}
}

// callDownstream logs the request and then calls the second service. This models the extra commit
// that a Raft application needs so that a new leader can complete the nested call.
func (s *consensusServer) callDownstream(ctx context.Context, node consensusNode, r *counter.AddRequest) error {
	request, err := proto.Marshal(r)
	if err != nil {
		return err
	}
	if _, err := node.add(ctx, &counter.AddRequest{Padding: request}); err != nil {
		return err
	}
	_, err = s.downstream.Add(ctx, r)
	return err
}

// asStatus converts an error without a gRPC status to Aborted, meaning that the outcome is unknown.
func asStatus(err error) error {
	if _, ok := status.FromError(err); ok {
		return err
	}
	return status.Error(codes.Aborted, err.Error())
}

func (s *consensusServer) serve(ctx context.Context, lis net.Listener) error {
	stop := context.AfterFunc(ctx, s.server.Stop)
	defer stop()
	err := s.server.Serve(lis)
	if node := s.node.Load(); node != nil {
		(*node).close()
	}
	return err
}

func (s *consensusServer) status() control.GroupStatus {
	if node := s.node.Load(); node != nil {
		return (*node).status()
	}
	return control.GroupStatus{}
}

func (s *consensusServer) state() control.State {
	if node := s.node.Load(); node != nil {
		return (*node).state()
	}
	return s.adder.state()
}
