package member

import (
	"testing"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// TestUnreadRepliesAreBounded: a source that makes calls, and doesn't read what becomes of them, is
// cut, however little that is.
func TestUnreadRepliesAreBounded(t *testing.T) {
	t.Parallel()
	large := make([]byte, memory/8)
	metadata := []*pb.MetadataEntry{{Key: "key", Values: [][]byte{make([]byte, 1<<10)}}}
	for name, queue := range map[string]func(*Attachment){
		"a reply":     func(a *Attachment) { a.replies(new(pb.Reply), true) },
		"a refusal":   func(a *Attachment) { a.replies(new(pb.Reply), false) },
		"a large one": func(a *Attachment) { a.replies(&pb.Reply{Message: large}, true) },
		"metadata":    func(a *Attachment) { a.replies(&pb.Reply{Trailer: metadata}, false) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := backup(t)
			cut := false
			a := &Attachment{m: m, out: newOutbox[pb.AttachResponse](&m.Memory.Queues, func(error) { cut = true })}
			m.mu.Lock()
			defer m.mu.Unlock()
			n := 0
			for most := m.Memory.Share() / 100; !cut && n <= most; n++ {
				queue(a)
				a.unqueue() // as when it asks for announcements
			}
			if !cut || n < MaxRPCsOfSession {
				t.Errorf("cut: %v, with %d in the queue", cut, n)
			}
			if kept := m.Memory.Queues.Bytes(); kept < 100*n {
				t.Errorf("%d bytes count for %d", kept, n)
			}
		})
	}
}
