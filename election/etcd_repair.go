package election

import (
	"context"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func (e *etcd) Repair(ctx context.Context, seen, want State) error {
	if e.invalid != nil {
		return e.invalid
	}
	if err := seen.CheckRepair(want); err != nil {
		return err
	}
	// etcd has no request that sets the revision.
	want.Offset = seen.Offset + max(want.Revision-seen.Revision, 0)
	ops := []clientv3.Op{
		clientv3.OpPut(e.keys.id(), encodeGroup(want.Group)),
		clientv3.OpPut(e.keys.primary(), encodeRepairedPrimary(want)),
	}
	for _, m := range want.InSync {
		ops = append(ops, clientv3.OpPut(e.keys.inSync(m.Name), encodeInSync(m)))
		if r, ok := want.Locate(m); ok {
			ops = append(ops, clientv3.OpPut(e.keys.address(m.Name), encodeReplica(r)))
		}
	}
	for _, m := range seen.InSync { // a transaction cannot both put and delete a key
		if !slices.ContainsFunc(want.InSync, func(w Member) bool { return w.Name == m.Name }) {
			ops = append(ops, e.removeInSyncOp(m))
		}
	}
	for _, entry := range want.Skipped {
		if !slices.Contains(seen.Skipped, entry) {
			ops = append(ops, clientv3.OpPut(e.keys.skip(entry), ""))
		}
	}
	for _, entry := range seen.Skipped {
		if !slices.Contains(want.Skipped, entry) {
			ops = append(ops, clientv3.OpDelete(e.keys.skip(entry)))
		}
	}
	if want.ShardMap.Version > seen.ShardMap.Version {
		ops = append(ops, clientv3.OpPut(e.keys.shardMap(), encode(want.ShardMap)))
	}
	resp, err := e.commit(ctx, "repair", clientv3.OpTxn(e.recordUnchanged(seen), ops, nil))
	if err == nil && !resp.Succeeded {
		return ErrStaleView
	}
	return err
}

// recordUnchanged returns transaction conditions that fail if the `id` or `primary` key has changed
// since seen was read. State lacks the ModRevision of `primary`, so a range is accepted: normally
// it equals Epoch, and after Repair it is at most InSyncRevision. A later election exceeds both.
func (e *etcd) recordUnchanged(seen State) []clientv3.Cmp {
	primary, epoch := clientv3.ModRevision(e.keys.primary()), int64(seen.Epoch)-seen.Offset
	id := max(seen.InSyncRevision-seen.Offset, 0)
	return []clientv3.Cmp{
		unchanged(e.keys.id(), id),
		clientv3.Compare(primary, ">", epoch-1),
		clientv3.Compare(primary, "<", max(epoch, id)+1),
	}
}
