package reservations

import (
	"context"
	"slices"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/transport"
)

// Dial connects as user to the replicas that etcd lists. own has the TLS and per-RPC credentials.
func Dial(etcd, user string, own ...grpc.DialOption) (*grpc.ClientConn, error) {
	opts := interceptor.DialOptions(transport.WithPrincipal(func(context.Context) string { return user }))
	return grpc.NewClient("replicated://"+etcd+"/reservations", slices.Concat(own, opts)...)
}
