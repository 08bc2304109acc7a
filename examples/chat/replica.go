package main

import (
	"context"
	"io"
	"net"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
)

// orderedStreams declares the streaming methods that change the state.
var orderedStreams = replica.WithOrdered(chatpb.Chat_Talk_FullMethodName, chatpb.Chat_Attach_FullMethodName)

// replicaMain runs the replica subcommand: one replica of the chat service.
func replicaMain(cfg demo.ReplicaConfig, in io.Reader, out, errOut io.Writer) int {
	c := newChat()
	process := &demo.Replica{State: func() any { return c.transcripts() }}
	return process.Run(cfg, in, out, errOut, func(ctx context.Context, onFailover func(replica.Failover)) error {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		defer lis.Close()
		peers, err := net.Listen("tcp", cfg.Peers)
		if err != nil {
			return err
		}
		defer peers.Close()
		r, err := replica.New(ctx, "etcd://"+cfg.Etcd+"/"+cfg.Group, replica.State(c), append(cfg.Options(),
			orderedStreams, replica.WithPeerListener(peers, nil, nil), replica.WithFailoverHook(onFailover),
			replica.WithLogger(demo.Logger(errOut, cfg.Verbose)))...)
		if err != nil {
			return err
		}
		process.SetReplica(r)
		server := grpc.NewServer(interceptor.ServerOptions(r)...)
		chatpb.RegisterChatServer(r.Registrar(server), c)
		return r.Serve(ctx, server, lis)
	})
}
