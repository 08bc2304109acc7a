package etcdapi

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// maxOperations is etcd's default limit on the length of a branch and of the branches around it.
const maxOperations = 128

func checkKey(key []byte) error {
	if len(key) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	return nil
}

func checkPut(req *pb.PutRequest) error {
	if err := checkKey(req.Key); err != nil {
		return err
	}
	if req.IgnoreValue && len(req.Value) > 0 {
		return rpctypes.ErrGRPCValueProvided
	}
	if req.IgnoreLease && req.Lease != noLease {
		return rpctypes.ErrGRPCLeaseProvided
	}
	return nil
}

// A write describes keys that an operation may change.
type write struct {
	keys  keyRange
	isPut bool
}

// conflictsWith reports whether both writes could change the same key, which would give it two
// versions in one revision. Two deletions cannot, because the second finds nothing.
func (w write) conflictsWith(other write) bool {
	if w.isPut {
		return other.keys.contains(w.keys.start)
	}
	return other.isPut && w.keys.contains(other.keys.start)
}

// checkTxn validates both branches, whichever will run, and returns their writes.
func checkTxn(req *pb.TxnRequest, limit int) ([]write, error) {
	limit -= max(len(req.Compare), len(req.Success), len(req.Failure))
	if limit < 0 {
		return nil, rpctypes.ErrGRPCTooManyOps
	}
	for _, c := range req.Compare {
		if err := checkKey(c.Key); err != nil {
			return nil, err
		}
	}

	onSuccess, err := checkBranch(req.Success, limit)
	if err != nil {
		return nil, err
	}
	onFailure, err := checkBranch(req.Failure, limit)
	return append(onSuccess, onFailure...), err
}

func checkBranch(branch []*pb.RequestOp, limit int) ([]write, error) {
	var earlier []write
	for _, op := range branch {
		writes, err := checkOperation(op, limit)
		if err != nil {
			return nil, err
		}
		for _, w := range writes {
			if slices.ContainsFunc(earlier, w.conflictsWith) {
				return nil, rpctypes.ErrGRPCDuplicateKey
			}
		}
		earlier = append(earlier, writes...)
	}
	return earlier, nil
}

func checkOperation(op *pb.RequestOp, limit int) ([]write, error) {
	if req := op.GetRequestRange(); req != nil {
		return nil, checkKey(req.Key)
	}
	if req := op.GetRequestPut(); req != nil {
		return []write{{keys: keyRange{start: req.Key}, isPut: true}}, checkPut(req)
	}
	if req := op.GetRequestDeleteRange(); req != nil {
		return []write{{keys: keyRange{req.Key, req.RangeEnd}}}, checkKey(req.Key)
	}
	if req := op.GetRequestTxn(); req != nil {
		return checkTxn(req, limit)
	}
	return nil, rpctypes.ErrGRPCKeyNotFound // etcd's error for an empty operation
}
