package etcdapi

import (
	"bytes"
	"cmp"
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

func (kvService) Txn(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	if _, err := checkTxn(req, maxOperations); err != nil {
		return nil, err
	}

	t := begin(ctx)
	resp, err := t.runBranch(ctx, req)
	if err != nil {
		return nil, err
	}
	resp.Header = headerAt(t.revision())
	return resp, nil
}

// runBranch runs the operations that the request's conditions select. The result has an empty
// header, as etcd returns for a nested transaction.
func (t *txn) runBranch(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	// Even the conditions of a nested transaction refer to the state before the call.
	failed := slices.ContainsFunc(req.Compare, func(c *pb.Compare) bool {
		return !holdsAt(ctx, c, t.base)
	})
	branch := req.Success
	if failed {
		branch = req.Failure
	}

	resp := &pb.TxnResponse{Header: new(pb.ResponseHeader), Succeeded: !failed}
	for _, op := range branch {
		result, err := t.runOperation(ctx, op)
		if err != nil {
			return nil, err
		}
		resp.Responses = append(resp.Responses, result)
	}
	return resp, nil
}

// runOperation runs an operation that checkOperation has accepted.
func (t *txn) runOperation(ctx context.Context, op *pb.RequestOp) (*pb.ResponseOp, error) {
	if req := op.GetRequestRange(); req != nil {
		resp, err := t.get(ctx, req)
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: resp}}, err
	}
	if req := op.GetRequestPut(); req != nil {
		resp, err := t.put(ctx, req)
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: resp}}, err
	}
	if req := op.GetRequestDeleteRange(); req != nil {
		resp := t.deleteRange(ctx, req)
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: resp}}, nil
	}
	resp, err := t.runBranch(ctx, op.GetRequestTxn())
	return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: resp}}, err
}

// holdsAt reports whether a condition holds for every key of its range.
func holdsAt(ctx context.Context, c *pb.Compare, revision int64) bool {
	found := slices.Collect(keyRange{c.Key, c.RangeEnd}.scan(ctx, revision))
	if len(found) == 0 {
		// An absent key has no value to compare, and all its numbers are 0.
		return c.Target != pb.Compare_VALUE && holdsFor(ctx, c, new(mvccpb.KeyValue))
	}

	for _, version := range found {
		if !holdsFor(ctx, c, version) {
			return false
		}
	}
	return true
}

func holdsFor(ctx context.Context, c *pb.Compare, version *mvccpb.KeyValue) bool {
	order := 0
	switch c.Target {
	case pb.Compare_VALUE:
		order = bytes.Compare(withValue(ctx, version).GetValue(), c.GetValue())
	case pb.Compare_CREATE:
		order = cmp.Compare(version.CreateRevision, c.GetCreateRevision())
	case pb.Compare_MOD:
		order = cmp.Compare(version.ModRevision, c.GetModRevision())
	case pb.Compare_VERSION:
		order = cmp.Compare(version.Version, c.GetVersion())
	case pb.Compare_LEASE:
		order = cmp.Compare(version.Lease, c.GetLease())
	}

	switch c.Result {
	case pb.Compare_LESS:
		return order < 0
	case pb.Compare_GREATER:
		return order > 0
	case pb.Compare_NOT_EQUAL:
		return order != 0
	default:
		return order == 0
	}
}
