package etcdapi

import (
	"context"
	"errors"
	"io"
	"math"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
)

var (
	// leases holds the ID and the granted TTL of each lease. The ID names its row and its timer.
	leases   = understudy.NewTable[*pb.LeaseGrantResponse]("leases")
	leaseEnd = understudy.NewLeaseTimer("lease-end")
)

const noLease = 0

// The bounds of a TTL, as in an etcd with default settings.
const (
	minTTLSeconds = 2
	maxTTLSeconds = 9_000_000_000
)

type leaseService struct {
	pb.UnimplementedLeaseServer
}

func (leaseService) LeaseGrant(ctx context.Context, req *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	if req.TTL > maxTTLSeconds {
		return nil, rpctypes.ErrGRPCLeaseTTLTooLarge
	}

	id := req.ID
	if id == noLease {
		id = 1 + understudy.Rand(ctx).Int64N(math.MaxInt64)
	}
	if _, found := leases.Get(ctx, understudy.Key(id)); found {
		return nil, rpctypes.ErrGRPCLeaseExist
	}

	lease := &pb.LeaseGrantResponse{ID: id, TTL: max(req.TTL, minTTLSeconds)}
	leases.Put(ctx, understudy.Key(id), lease)
	renew(ctx, id)

	lease.Header = headerAt(newestRevision(ctx))
	return lease, nil
}

// LeaseKeepAlive is an ordered stream. A client renews all its leases on one call.
func (leaseService) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	ctx := stream.Context()
	understudy.StreamState(ctx, new(emptypb.Empty)) // the loop has no progress to save

	for {
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}

		ttl := renew(ctx, req.ID)
		resp := &pb.LeaseKeepAliveResponse{Header: headerAt(newestRevision(ctx)), ID: req.ID, TTL: ttl}
		if err := stream.Send(resp); err != nil {
			return err
		}
	}
}

// renew starts a new term of a lease, and returns its TTL, or 0 if the lease does not exist.
func renew(ctx context.Context, id int64) int64 {
	lease, found := leases.Get(ctx, understudy.Key(id))
	if !found {
		return 0
	}

	term := time.Duration(lease.TTL) * time.Second
	leaseEnd.Set(ctx, understudy.Key(id), understudy.Now(ctx).Add(term))
	return lease.TTL
}

func (leaseService) LeaseRevoke(ctx context.Context, req *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	name := understudy.Key(req.ID)
	if err := expireLease(ctx, name); err != nil {
		return nil, err
	}
	leaseEnd.Cancel(ctx, name)
	return &pb.LeaseRevokeResponse{Header: headerAt(newestRevision(ctx))}, nil
}

// expireLease deletes a lease, and all its keys in one revision.
func expireLease(ctx context.Context, name understudy.Path) error {
	lease, found := leases.Get(ctx, name)
	if !found {
		return rpctypes.ErrGRPCLeaseNotFound
	}
	leases.Delete(ctx, name)

	t := begin(ctx)
	for _, head := range headsByLease.Scan(ctx, "", understudy.Equal(lease.ID)) {
		t.recordDeletion(ctx, head.Key)
	}
	return nil
}

func (leaseService) LeaseTimeToLive(
	ctx context.Context, req *pb.LeaseTimeToLiveRequest,
) (*pb.LeaseTimeToLiveResponse, error) {
	resp := &pb.LeaseTimeToLiveResponse{Header: headerAt(newestRevision(ctx)), ID: req.ID}
	lease, found := leases.Get(ctx, understudy.Key(req.ID))
	if !found {
		resp.TTL = -1
		return resp, nil
	}

	// A lease is overdue until its timer fires. A negative TTL would report it as ended, although
	// a grace period may still extend it.
	due, _ := leaseEnd.Due(ctx, understudy.Key(req.ID))
	remaining := max(0, due.Sub(understudy.Now(ctx)))
	resp.TTL = int64(remaining.Seconds())
	resp.GrantedTTL = lease.TTL

	if req.Keys {
		for _, head := range headsByLease.Scan(ctx, "", understudy.Equal(req.ID)) {
			resp.Keys = append(resp.Keys, head.Key)
		}
	}
	return resp, nil
}

func (leaseService) LeaseLeases(ctx context.Context, _ *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	resp := &pb.LeaseLeasesResponse{Header: headerAt(newestRevision(ctx))}
	for _, lease := range leases.Scan(ctx, "") {
		resp.Leases = append(resp.Leases, &pb.LeaseStatus{ID: lease.ID})
	}
	return resp, nil
}
