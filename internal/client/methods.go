package client

import (
	"errors"
	"maps"
	"sync/atomic"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// ErrOneWay is returned by Call, before anything is sent, if Request.MayEnqueue is set and the
// group declares the method as one-way. The caller then passes the call to Enqueue.
var ErrOneWay = errors.New("the method is one-way")

// maxMethods bounds the number of methods whose options a client stores.
const maxMethods = 1 << 14

// MethodOptions are the options of a method that affect its callers.
type MethodOptions struct {
	ReadOnly, OneWay bool
	Key              []string // must not be modified
}

// methodTable holds the options that replicas have sent. Readers need no lock.
type methodTable struct {
	byName atomic.Pointer[map[string]MethodOptions]
}

// merge adds the options from a Welcome. It keeps those of other methods, because replicas may have
// different methods during an upgrade. The caller must hold the client's mutex.
func (t *methodTable) merge(methods []*pb.MethodOptions) {
	merged := map[string]MethodOptions{}
	if old := t.byName.Load(); old != nil && len(*old)+len(methods) <= maxMethods {
		maps.Copy(merged, *old)
	}
	for _, m := range methods[:min(len(methods), maxMethods)] {
		if wire.ValidMethod(m.GetMethod()) {
			merged[m.GetMethod()] = MethodOptions{m.GetReadOnly(), m.GetOneWay(), m.GetKey()}
		}
	}
	t.byName.Store(&merged)
}

// MethodOptions returns the group's options for a method, and false if no replica has sent any.
func (cl *Client) MethodOptions(fullMethod string) (o MethodOptions, known bool) {
	if all := cl.methods.byName.Load(); all != nil {
		o, known = (*all)[fullMethod]
	}
	return o, known
}

// HasMethodOptions reports whether a replica has sent the options of its methods.
func (cl *Client) HasMethodOptions() bool { return cl.methods.byName.Load() != nil }

// applyMethodOptions runs before r is first sent. The caller has classified r by its own proto
// descriptor, but a replica can also declare methods as read-only or one-way in Go, so the options
// that the group has sent take precedence.
func (cl *Client) applyMethodOptions(r *Request) error {
	o, known := cl.MethodOptions(r.Method)

	// A handler's call (Nested, or with a logged SeqNum) and a queued one-way call keep their
	// options, which have already determined how they are deduplicated.
	keepsOptions := r.Nested || r.SeqNum != 0 || r.OneWay != nil
	switch {
	case o.OneWay && r.MayEnqueue:
		return ErrOneWay // the caller moves the call to the one-way queue
	case r.Method == wire.ReadIndexMethod: // the library's own method, which has no descriptor
		r.ReadOnly = true
	case known && !keepsOptions:
		r.ReadOnly = o.ReadOnly
	}
	return nil
}
