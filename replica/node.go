package replica

import (
	"context"
	"net"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/timeouts"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/node"
)

// replicaNode is a *node.Node. That type leads to most generic types of the library, so the
// interface hides it, for the reason given at the type buffer of package tables.
type replicaNode interface {
	Serve(ctx context.Context, s *grpc.Server, lis net.Listener) error
	Ready(ctx context.Context) error
	Stop(ctx context.Context) error

	Handover(ctx context.Context, to string, raise election.Group) error
	Promote(ctx context.Context, force bool) error
	Reattach(ctx context.Context, without []string) error
	Compare(ctx context.Context, calls []*pb.ReadCall) (*pb.CompareResponse, error)

	Status() node.Status
	Totals() (evictions uint64, handlers map[string]executor.HandlerStats)
	Timeouts() timeouts.Set
	KeepaliveOptions() []grpc.ServerOption
	RefreshStateQuota()
	ReportInvalidRead(err error)
}

// replicaServer likewise hides the node's *frontend.Server.
type replicaServer interface {
	Registrar(s grpc.ServiceRegistrar) grpc.ServiceRegistrar
	UnaryInterceptor() grpc.UnaryServerInterceptor
	StreamInterceptor() grpc.StreamServerInterceptor
}
