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

// methodOptions declares the streams that change the state, and makes the room every call's key.
var methodOptions = []replica.Option{
	replica.WithOrdered(chatpb.Chat_Talk_FullMethodName, chatpb.Chat_Attach_FullMethodName),
	replica.WithKey(chatpb.Chat_Talk_FullMethodName, roomKey),
	replica.WithKey(chatpb.Chat_Attach_FullMethodName, roomKey),
	replica.WithKey(chatpb.Chat_History_FullMethodName, "room"), // a field of the request
}

// replicaMain runs the replica subcommand: one replica of the chat service.
func replicaMain(cfg demo.ReplicaConfig, in io.Reader, out, errOut io.Writer) int {
	process := new(demo.Replica)
	process.State = func() any { return transcripts(process.ReadContext()) }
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
		opts := append(cfg.Options(), replica.WithPeerListener(peers, nil, nil), replica.WithFailoverHook(onFailover),
			replica.WithLogger(demo.Logger(errOut, cfg.Verbose)))
		r, err := replica.New(ctx, "etcd://"+cfg.Etcd+"/"+cfg.Group, replica.Tables(newest, archive),
			append(opts, methodOptions...)...)
		if err != nil {
			return err
		}
		process.SetReplica(r)
		server := grpc.NewServer(interceptor.ServerOptions(r)...)
		chatpb.RegisterChatServer(r.Registrar(server), &chat{maxPending: 10_000})
		return r.Serve(ctx, server, lis)
	})
}
