package etcdapi

import (
	"bytes"
	"cmp"
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/understudy-rpc/understudy"
)

type kvService struct {
	pb.UnimplementedKVServer
}

func (kvService) Range(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	if err := checkKey(req.Key); err != nil {
		return nil, err
	}
	return begin(ctx).get(ctx, req)
}

func (kvService) Put(ctx context.Context, req *pb.PutRequest) (*pb.PutResponse, error) {
	if err := checkPut(req); err != nil {
		return nil, err
	}
	return begin(ctx).put(ctx, req)
}

func (kvService) DeleteRange(ctx context.Context, req *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	if err := checkKey(req.Key); err != nil {
		return nil, err
	}
	return begin(ctx).deleteRange(ctx, req), nil
}

func (t *txn) get(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	revision := t.revision()
	if req.Revision > 0 {
		if req.Revision > t.base {
			return nil, rpctypes.ErrGRPCFutureRev
		}
		if req.Revision < loadRevision(ctx, compactedRow) {
			return nil, rpctypes.ErrGRPCCompacted
		}
		revision = req.Revision
	}

	// The count covers the whole range, whatever the limit and the filters.
	resp := &pb.RangeResponse{Header: headerAt(t.revision())}
	keys := keyRange{req.Key, req.RangeEnd}
	for version := range keys.scan(ctx, revision) {
		resp.Count++
		if req.CountOnly || !passesFilters(version, req) {
			continue
		}
		if req.SortTarget == pb.RangeRequest_VALUE {
			version = withValue(ctx, version)
		}
		resp.Kvs = append(resp.Kvs, version)
	}

	slices.SortStableFunc(resp.Kvs, func(a, b *mvccpb.KeyValue) int {
		if req.SortOrder == pb.RangeRequest_DESCEND {
			return compareBy(req.SortTarget, b, a)
		}
		return compareBy(req.SortTarget, a, b)
	})
	if req.Limit > 0 && int64(len(resp.Kvs)) > req.Limit {
		resp.Kvs = resp.Kvs[:req.Limit]
		resp.More = true
	}

	for i, version := range resp.Kvs {
		if req.KeysOnly {
			version.Value = nil
		} else {
			resp.Kvs[i] = withValue(ctx, version)
		}
	}
	return resp, nil
}

func passesFilters(version *mvccpb.KeyValue, req *pb.RangeRequest) bool {
	return isBetween(version.ModRevision, req.MinModRevision, req.MaxModRevision) &&
		isBetween(version.CreateRevision, req.MinCreateRevision, req.MaxCreateRevision)
}

// isBetween includes both bounds. A bound of 0 does not apply.
func isBetween(revision, lowest, highest int64) bool {
	tooHigh := highest != 0 && revision > highest
	return revision >= lowest && !tooHigh
}

func compareBy(target pb.RangeRequest_SortTarget, a, b *mvccpb.KeyValue) int {
	switch target {
	case pb.RangeRequest_VALUE:
		return bytes.Compare(a.Value, b.Value)
	case pb.RangeRequest_CREATE:
		return cmp.Compare(a.CreateRevision, b.CreateRevision)
	case pb.RangeRequest_MOD:
		return cmp.Compare(a.ModRevision, b.ModRevision)
	case pb.RangeRequest_VERSION:
		return cmp.Compare(a.Version, b.Version)
	default:
		return bytes.Compare(a.Key, b.Key)
	}
}

func (t *txn) put(ctx context.Context, req *pb.PutRequest) (*pb.PutResponse, error) {
	if req.Lease != noLease {
		if _, found := leases.Get(ctx, understudy.Key(req.Lease)); !found {
			return nil, rpctypes.ErrGRPCLeaseNotFound
		}
	}

	previous := lookUp(ctx, req.Key, t.revision())
	needsPrevious := req.IgnoreValue || req.IgnoreLease
	if needsPrevious && previous == nil {
		return nil, rpctypes.ErrGRPCKeyNotFound
	}

	version := &mvccpb.KeyValue{
		Key:            req.Key,
		Value:          req.Value,
		Lease:          req.Lease,
		Version:        previous.GetVersion() + 1,
		CreateRevision: cmp.Or(previous.GetCreateRevision(), t.base+1),
	}
	if req.IgnoreValue {
		version.Value = previous.GetValue()
	}
	if req.IgnoreLease {
		version.Lease = previous.GetLease()
	}
	t.record(ctx, version)

	resp := &pb.PutResponse{Header: headerAt(t.revision())}
	if req.PrevKv {
		resp.PrevKv = previous
	}
	return resp, nil
}

func (t *txn) deleteRange(ctx context.Context, req *pb.DeleteRangeRequest) *pb.DeleteRangeResponse {
	resp := new(pb.DeleteRangeResponse)
	keys := keyRange{req.Key, req.RangeEnd}
	for version := range keys.scan(ctx, t.revision()) {
		if req.PrevKv {
			resp.PrevKvs = append(resp.PrevKvs, withValue(ctx, version))
		}
		t.recordDeletion(ctx, version.Key)
		resp.Deleted++
	}

	resp.Header = headerAt(t.revision())
	return resp
}
