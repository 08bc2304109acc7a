package member

import (
	"testing"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A client that never reads its replies fills the queue, however small they are. Its further calls
// get only requests for an RPC, and these eventually close the stream.
func TestUnreadRepliesAreBounded(t *testing.T) {
	t.Parallel()
	large := make([]byte, memory/16)
	metadata := []*pb.MetadataEntry{{Key: "key", Values: [][]byte{make([]byte, 1<<10)}}}
	for name, newReply := range map[string]func() *pb.Reply{
		"empty reply": func() *pb.Reply { return new(pb.Reply) },
		"large reply": func() *pb.Reply { return &pb.Reply{Message: large} },
		"metadata":    func() *pb.Reply { return &pb.Reply{Trailer: metadata} },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newTestBackup(t)
			closed := false
			cs := &SessionStream{m: m,
				out: newSendQueue[pb.AttachResponse](&m.Memory.Queues, func(error) { closed = true })}
			limit := cs.backlogLimit()
			request := new(Request)
			n := 0
			for ; !closed && n <= limit/100; n++ {
				reply := &pb.Reply{NeedsRpc: true}
				if !cs.IsFull() {
					reply = newReply()
				}
				cs.Reply(t.Context(), MuxReply{Request: request, Reply: reply})
			}
			if !closed || n < MaxMultiplexed {
				t.Errorf("closed = %v after %d replies, want true after at least MaxMultiplexed", closed, n)
			}
			most := limit + len(large) + maxQueuedReplies*queuedOverhead + wire.ChunkSize
			if kept := m.Memory.Queues.Bytes(); kept < 100*n || kept > most {
				t.Errorf("accounted %d bytes for %d replies, want at least 100 each and at most %d", kept, n, most)
			}
		})
	}
}
