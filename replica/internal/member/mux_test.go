package member

import (
	"testing"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The stream of a client that never reads its replies is eventually closed, however small they are.
func TestUnreadRepliesAreBounded(t *testing.T) {
	t.Parallel()
	large := make([]byte, memory/4)
	metadata := []*pb.MetadataEntry{{Key: "key", Values: [][]byte{make([]byte, 1<<10)}}}
	for name, queue := range map[string]func(*ClientStream){
		"empty reply": func(cs *ClientStream) { cs.queueReply(new(pb.Reply), true) },
		"rejection":   func(cs *ClientStream) { cs.queueReply(new(pb.Reply), false) },
		"large reply": func(cs *ClientStream) { cs.queueReply(&pb.Reply{Message: large}, true) },
		"metadata":    func(cs *ClientStream) { cs.queueReply(&pb.Reply{Trailer: metadata}, false) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newTestBackup(t)
			closed := false
			cs := &ClientStream{m: m,
				out: newSendQueue[pb.AttachResponse](&m.Memory.Queues, func(error) { closed = true })}
			m.mu.Lock()
			defer m.mu.Unlock()
			n := 0
			for capacity := cs.backlogLimit() / 100; !closed && n <= capacity; n++ {
				queue(cs)
				cs.dropQueuedRuns() // as an order request does
			}
			if !closed || n < MaxMultiplexed {
				t.Errorf("closed = %v after %d replies, want true after at least MaxMultiplexed", closed, n)
			}
			if kept := m.Memory.Queues.Bytes(); kept < 100*n {
				t.Errorf("accounted %d bytes for %d replies, want at least 100 each", kept, n)
			}
		})
	}
}
