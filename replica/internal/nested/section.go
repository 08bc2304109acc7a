package nested

import (
	"io"

	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Save adds the caller's section to h.
func (c *Caller) Save(h *pb.CheckpointHeader) (finish func(), err error) {
	h.Caller = c.Snapshot()
	return nil, nil
}

// Load returns a function that replaces the caller's state with that of h.
func (c *Caller) Load(h *pb.CheckpointHeader) (apply func(), err error) {
	return func() { c.Restore(h.GetCaller()) }, nil
}

// Hash captures the caller's state, and returns a function that writes it in a canonical form.
func (c *Caller) Hash() func(io.Writer) {
	b, _ := proto.MarshalOptions{Deterministic: true}.Marshal(c.Snapshot()) // it came from encoded entries
	return func(w io.Writer) { _, _ = w.Write(b) }
}
