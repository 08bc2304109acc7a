package member

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/testutil/corpus"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// The fuzz targets check that no decodable message causes a panic or violates an invariant.

func marshal(t testing.TB, m proto.Message) []byte {
	t.Helper()
	b, err := proto.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// sealedRun returns n entries of session 1 in epoch 1, from order number 2, under the test secret.
func sealedRun(n int) *pb.Run {
	r := orderstate.Run{Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: 2, Count: n}}
	for i := range n {
		r.Entries = append(r.Entries,
			orderstate.OrderInfo{OrderNum: orderstate.OrderNum(2 + i), Session: 1, SeqNum: orderstate.SeqNum(1 + i),
				First: 1, Time: int64(i)})
	}
	return wire.RunToProto(wire.NewSeal(make([]byte, secretSize)).Close(r), false)
}

// FuzzUpstreamReceive fuzzes the messages from a primary to a backup.
func FuzzUpstreamReceive(f *testing.F) {
	corpus.Add(f)
	for _, m := range []*pb.ReplicateResponse{
		{},
		{SourceOrderInfo: []*pb.Run{sealedRun(3)}, Stable: 2},
		{Messages: []*pb.LoggedMessage{{Session: 1, SeqNum: 1, Outstanding: 1, Method: "/a/b", Message: []byte("x")},
			{Session: 2, Message: make([]byte, 16)}}},
		{EpochStart: &pb.EpochStart{Epoch: 1, FirstOrderNum: 1, Earlier: []*pb.Start{{Epoch: 1, FirstOrderNum: 1}}},
			InSync: true},
		{Detached: []*pb.DetachConfirmation{{Session: 1, Number: 1, UpTo: 1}}},
		{OpenStreams: []*pb.OpenStreams{{Session: 1}, {Session: 1, UpTo: 9, Open: []uint64{2, 1}}}},
	} {
		f.Add(marshal(f, m))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		var sent pb.ReplicateResponse
		if proto.Unmarshal(b, &sent) != nil {
			return
		}
		m := newTestBackup(t)
		m.mu.Lock()
		m.backup().state.Detach(1)
		m.mu.Unlock()
		for range 2 { // also exercise duplicate delivery
			if m.backup().handleResponse(m.upstream, &sent) != nil {
				return
			}
		}
		checkValid(t, m.backup().state.Valid())
	})
}

// FuzzSessionStreamReceive fuzzes the messages from a client to a backup.
func FuzzSessionStreamReceive(f *testing.F) {
	corpus.Add(f)
	frame := &pb.Frame{Group: 7, Session: 1, SeqNum: 1, Outstanding: 1, Method: "/a/b", Message: []byte("x")}
	for _, m := range []*pb.AttachRequest{
		{},
		{Frames: []*pb.Frame{frame}, DestOrderInfo: []*pb.Run{sealedRun(2)}, AcknowledgedEpoch: 1},
		{OrderRequest: &pb.OrderRequest{Epoch: 1, HeldUpTo: 1}},
		{Frames: []*pb.Frame{{Group: 7, Session: 1, SeqNum: 1, Outstanding: 1, Method: "/a/b", Message: []byte("x"),
			RemainingBytes: 1}, {Message: []byte("y")}}},
	} {
		f.Add(marshal(f, m))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		var sent pb.AttachRequest
		if proto.Unmarshal(b, &sent) != nil {
			return
		}
		m := newTestBackup(t)
		cs := &SessionStream{m: m, session: 1, bound: true, out: newSendQueue[pb.AttachResponse](nil, func(error) {})}
		m.clients.bySession[1] = cs
		for range 2 {
			if cs.Receive(&sent) != nil {
				return
			}
			cs.Next()
		}
		checkValid(t, m.backup().state.Valid())
	})
}

// FuzzBackupStreamReceive fuzzes the messages from a backup to the primary.
func FuzzBackupStreamReceive(f *testing.F) {
	corpus.Add(f)
	for _, m := range []*pb.ReplicateRequest{
		{},
		{Restored: true, Acknowledgement: &pb.Acknowledgement{Epoch: 1, OrderNum: 1}},
		{Detach: []*pb.DetachRequest{{Session: 1, Number: 1}}, Attach: []uint64{1}},
	} {
		f.Add(marshal(f, m))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		var sent pb.ReplicateRequest
		if proto.Unmarshal(b, &sent) != nil {
			return
		}
		m := newTestPrimary(t)
		m.seal = wire.NewSeal(make([]byte, secretSize))
		o, _, _ := m.primary().state.Open(orderstate.Nonce{1}, 1, nil, m.primary().now())
		m.mu.Lock()
		m.executeControl(o)
		stream := addBackupStream(m, "backup", membership.InSync, func(error) {})
		stream.peer.ID = "backup" // as in the required set
		m.mu.Unlock()
		for range 2 {
			if _, err := stream.Receive(&sent); err != nil {
				return
			}
		}
		checkValid(t, m.primary().state.Valid())
	})
}

func checkValid(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Error(err)
	}
}

// BenchmarkSessionStreamReceive measures a backup's cost to decode, verify, log and dequeue one
// request, for several batch sizes.
func BenchmarkSessionStreamReceive(b *testing.B) {
	for _, batch := range []int{1, 8, 64} {
		b.Run(fmt.Sprint(batch), func(b *testing.B) {
			m := newTestBackup(b)
			seal := wire.NewSeal(make([]byte, secretSize))
			cs := &SessionStream{m: m, session: 1, bound: true,
				out: newSendQueue[pb.AttachResponse](nil, func(error) {})}
			m.clients.bySession[1] = cs
			next := uint64(1)
			payload := make([]byte, 100)
			b.ReportAllocs()
			for i := 0; i < b.N; i += batch {
				b.StopTimer()
				req := &pb.AttachRequest{}
				run := orderstate.Run{Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1,
					First: orderstate.OrderNum(next + 1), Count: batch}}
				for range batch {
					id := orderstate.MessageID{Session: 1, SeqNum: orderstate.SeqNum(next)}
					req.Frames = append(req.Frames,
						&pb.Frame{Group: 7, Session: 1, SeqNum: next, Outstanding: 1, Method: "/a/b", Message: payload})
					run.Entries = append(run.Entries, orderstate.OrderInfo{
						OrderNum: orderstate.OrderNum(next + 1), Session: 1, SeqNum: id.SeqNum, First: 1,
						Time: int64(next), Digest: seal.Digest(id, id.SeqNum-1, "/a/b", payload),
					})
					next++
				}
				req.DestOrderInfo = []*pb.Run{wire.RunToProto(seal.Close(run), false)}
				received := marshal(b, req)
				b.StartTimer()
				var sent pb.AttachRequest
				if err := proto.Unmarshal(received, &sent); err != nil {
					b.Fatal(err)
				}
				if err := cs.Receive(&sent); err != nil {
					b.Fatal(err)
				}
				m.mu.Lock()
				turns := m.takeEntries(nil, 32, false)
				for len(turns) > 0 {
					m.skip(turns[len(turns)-1].OrderInfo)
					m.Stats.Turns.Add(uint64(len(turns)))
					m.notify(changes{executed: true})
					turns = m.takeEntries(turns[:0], 32, false)
				}
				m.backup().state.LearnStable(1, m.Executor.Executed())
				m.compactLog()
				m.mu.Unlock()
			}
			if m.Executor.Executed() < orderstate.OrderNum(b.N) {
				b.Errorf("executed up to entry %d, want at least %d", m.Executor.Executed(), b.N)
			}
		})
	}
}
