package election

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// ProbeWrite sends a write whose condition never holds. etcd checks its alarms and the permissions
// first, so a full etcd refuses the write, and a healthy one stores nothing.
//
// refusal is the write's error. ok is false if etcd cannot be read either, so that the probe shows
// nothing.
func (e *etcd) ProbeWrite(ctx context.Context) (ok bool, refusal error) {
	// A write that fails in an outage or an election is no refusal. The replica reports those by
	// its own reads.
	if _, err := e.Load(ctx, true); err != nil { // true: only the group's record
		return false, nil
	}

	// A key beside the group's record needs the same permission. No key has a negative version.
	key := e.keys.record() + "-probe"
	never := clientv3.Compare(clientv3.Version(key), "<", 0)
	_, err := e.client().Txn(ctx).If(never).Then(clientv3.OpPut(key, "")).Commit()

	switch {
	case errors.Is(err, rpctypes.ErrNoSpace):
		return true, errors.New("etcd is full (NOSPACE); compact and defragment it, or raise its quota, " +
			"and then run etcdctl alarm disarm")
	case errors.Is(err, rpctypes.ErrCorrupt):
		return true, errors.New("etcd has found a member with corrupt data (CORRUPT); replace that member, " +
			"and then run etcdctl alarm disarm")
	case errors.Is(err, rpctypes.ErrPermissionDenied):
		return true, fmt.Errorf("%w; grant the etcd user readwrite on the group's keys", err)
	}
	return true, err
}
