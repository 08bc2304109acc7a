package idempotency

import (
	"fmt"
	"io"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Save captures the rows, and returns a function that adds the table's section to h. Encoding is
// deferred because there may be many rows.
func (t *Table) Save(h *pb.CheckpointHeader) (finish func(), err error) {
	rows := t.Rows()
	return func() { h.IdempotentCalls = ToProto(rows) }, nil
}

// Load decodes the table's section of h, and returns a function that makes it the table's content.
func (t *Table) Load(h *pb.CheckpointHeader) (apply func(), err error) {
	rows, err := FromProto(h.GetIdempotentCalls())
	if err != nil {
		return nil, err
	}
	return func() {
		t.Restore(rows)
		t.SetSharded(h.GetShard() != nil)
	}, nil
}

// Hash captures the rows, and returns a function that writes their keys and replies.
func (t *Table) Hash() func(io.Writer) {
	rows := t.Rows()
	return func(w io.Writer) {
		for _, row := range rows {
			fmt.Fprintln(w, row.LockKey(), wire.PortableSum(row.Reply)) // another release may have encoded it
		}
	}
}
