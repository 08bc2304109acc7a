package election

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Skip implements Election.
func (e *etcd) Skip(ctx context.Context, entry string, skip bool) error {
	if e.invalid != nil {
		return e.invalid
	}
	if _, err := ParseEntryID(entry); err != nil {
		return err
	}
	op := clientv3.OpDelete(e.keys.skip(entry))
	if skip {
		op = clientv3.OpPut(e.keys.skip(entry), "")
	}
	// Detect delayed transactions by the revision of a separate key. The entry's own key would not
	// work, because deleting a key resets its revision.
	fence := e.keys.skipFence()
	_, err := e.commitFenced(ctx, "skip", fence, nil, op, clientv3.OpPut(fence, ""))
	return err
}
