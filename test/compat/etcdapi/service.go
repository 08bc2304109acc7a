// Package etcdapi implements etcd's KV, Watch and Lease services with Understudy's tables. etcd's
// own client and an unmodified kube-apiserver run on it.
//
// It shows that an API which others have designed needs no workaround, and is not meant to replace
// etcd. README.md lists what it omits. Read store.go first.
package etcdapi

import (
	"context"
	"hash/crc32"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
)

// Tables declares the service's state.
var Tables = []understudy.Declaration{
	versions, versionsByKey, heads, headsByKey, headsByLease, revisions, leases,
	leaseEnd.Handle(expireLease), pruning.Handle(prune),
}

// Options declares what etcd's .proto files do not. No method has a key option, because all writes
// share one sequence of revisions.
var Options = []replica.Option{
	replica.WithDeterministic(),
	replica.WithOrdered(pb.Lease_LeaseKeepAlive_FullMethodName),
	replica.WithReadOnly(pb.Watch_Watch_FullMethodName),
	replica.WithReadOnly(pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName,
		pb.Lease_LeaseTimeToLive_FullMethodName, pb.Lease_LeaseLeases_FullMethodName),

	// These calls add rows before pruning frees any. Without the reserve, a full group would refuse
	// them and stay full.
	replica.WithReserve(replica.ReserveClaiming,
		pb.KV_DeleteRange_FullMethodName, pb.Lease_LeaseRevoke_FullMethodName),
	replica.WithReserve(replica.ReserveFinishing, pb.KV_Compact_FullMethodName, pruningName),

	replica.WithUnreplicated(pb.Maintenance_ServiceDesc.ServiceName),
}

// Register registers the replicated services.
func Register(s grpc.ServiceRegistrar) {
	pb.RegisterKVServer(s, kvService{})
	pb.RegisterWatchServer(s, watchService{})
	pb.RegisterLeaseServer(s, leaseService{})
}

// RegisterStatus registers the method Status of etcd's Maintenance service, with which each replica
// describes itself. Pass it to server.WithStartHook.
func RegisterStatus(r *replica.Replica, s *grpc.Server) {
	pb.RegisterMaintenanceServer(s, statusService{replica: r})
}

// etcdVersion is the version that Status reports. kube-apiserver sends progress requests on its
// watches only if the version is recent enough.
const etcdVersion = "3.6.0"

type statusService struct {
	pb.UnimplementedMaintenanceServer
	replica *replica.Replica
}

func (s statusService) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	status := s.replica.Status()
	resp := &pb.StatusResponse{
		Header:  &pb.ResponseHeader{MemberId: numericID(status.Name)},
		Leader:  numericID(status.Primary),
		Version: etcdVersion,
		DbSize:  int64(status.State.Bytes),
	}
	if status.NotReadyReason != "" {
		resp.Errors = append(resp.Errors, status.NotReadyReason)
	}
	return resp, nil
}

// numericID derives a member ID from a replica's name. The empty name yields 0, which means none.
func numericID(name string) uint64 {
	return uint64(crc32.ChecksumIEEE([]byte(name)))
}
