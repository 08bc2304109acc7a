package main

import (
	"context"
	"io"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/examples/internal/demoserver"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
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
	p := demoserver.Process{Config: cfg, In: in, Out: out, ErrOut: errOut,
		State: func(ctx context.Context) any { return transcripts(ctx) }}
	return p.Main(replica.Tables(newest, archive), func(s grpc.ServiceRegistrar) {
		chatpb.RegisterChatServer(s, &chat{maxPending: 10_000})
	}, server.WithReplicaOptions(methodOptions...))
}
