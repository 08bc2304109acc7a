package election

import (
	"context"
	"fmt"
	"regexp"
	"strconv"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var entryID = regexp.MustCompile(`^[a-z]{1,16}-([0-9]{1,19})-[0-9a-f]{8}$`)

// ParseEntryID returns the order number in the ID of a poison entry (one that crashes replicas),
// such as 42 for "call-42-9f3a61c0". It returns an *InvalidError if id has another form.
func ParseEntryID(id string) (orderNum uint64, err error) {
	match := entryID.FindStringSubmatch(id)
	if match == nil {
		return 0, &InvalidError{Field: "entry", Reason: fmt.Sprintf("%.60q is not of the form call-42-9f3a61c0", id)}
	}
	return strconv.ParseUint(match[1], 10, 64)
}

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
