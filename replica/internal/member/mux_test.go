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
	for name, queue := range map[string]func(*ClientStream){
		"a reply":     func(cs *ClientStream) { cs.queueReply(new(pb.Reply), true) },
		"a refusal":   func(cs *ClientStream) { cs.queueReply(new(pb.Reply), false) },
		"a large one": func(cs *ClientStream) { cs.queueReply(&pb.Reply{Message: large}, true) },
		"metadata":    func(cs *ClientStream) { cs.queueReply(&pb.Reply{Trailer: metadata}, false) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newTestBackup(t)
			cancelStream := false
			cs := &ClientStream{m: m, out: newOutbox[pb.AttachResponse](&m.Memory.Queues, func(error) { cancelStream = true })}
			m.mu.Lock()
			defer m.mu.Unlock()
			n := 0
			for capacity := m.Memory.ReplyQuota() / 100; !cancelStream && n <= capacity; n++ {
				queue(cs)
				cs.dropQueuedRuns() // as when it asks for announcements
			}
			if !cancelStream || n < MaxRPCsPerSession {
				t.Errorf("cut: %v, with %d in the queue", cancelStream, n)
			}
			if kept := m.Memory.Queues.Bytes(); kept < 100*n {
				t.Errorf("%d bytes count for %d", kept, n)
			}
		})
	}
}
