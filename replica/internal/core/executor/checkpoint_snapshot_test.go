package executor

import (
	"bytes"
	"fmt"
	"testing"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/testutil/corpus"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

func TestSplitBoundsPartsOfEverySection(t *testing.T) {
	t.Parallel()
	h := &pb.CheckpointHeader{Executed: 5, Shard: new(pb.ShardState), Caller: new(pb.CallerUpdate)}
	item := make([]byte, wire.ChunkSize/3)
	for range 5 {
		h.ParkedTurns = append(h.ParkedTurns, &pb.ParkedTurn{Request: item})
		h.ParkedResults = append(h.ParkedResults, item)
		h.Caller.Issued = append(h.Caller.Issued, &pb.Ticket{Session: item})
	}
	whole := new(pb.CheckpointHeader)
	for _, part := range split(h) {
		proto.Merge(whole, part)
		if proto.Size(part) > wire.ChunkSize {
			t.Errorf("a part has %d bytes, want at most %d", proto.Size(part), wire.ChunkSize)
		}
	}
	if !proto.Equal(whole, h) {
		t.Error("the parts do not merge into the original header")
	}
}

// FuzzHistory checks that every accepted checkpoint header survives a round trip.
func FuzzHistory(f *testing.F) {
	corpus.Add(f)
	reply := &replies.Reply{OrderNum: 3, Payload: []byte("reply"), Header: metadata.Pairs("a", "b"),
		Trailer: metadata.Pairs("c-bin", "\xff")}
	logged := func(q orderstate.SeqNum, r *replies.Reply) *pb.LoggedReply {
		p, err := replies.ToProto(orderstate.MessageID{Session: 1, SeqNum: q}, r)
		if err != nil {
			f.Fatal(err)
		}
		return p
	}
	for _, m := range []*pb.CheckpointHeader{
		{},
		{
			Executed: 5, LastTime: 9, Starts: []*pb.Start{{Epoch: 1, FirstOrderNum: 1}},
			Sessions: []*pb.SessionState{{Session: 1, Nonce: make([]byte, 16), AnsweredUpTo: 1}},
			Replies: []*pb.LoggedReply{logged(2, reply),
				logged(3, &replies.Reply{OrderNum: 4, Status: status.New(5, "no").Proto()})},
		},
	} {
		b, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	f.Add([]byte("\x52\x02\x78\x01")) // a store version with the unknown field 15
	f.Fuzz(func(t *testing.T, b []byte) {
		var m pb.CheckpointHeader
		if proto.Unmarshal(b, &m) != nil {
			return
		}
		machine := newMachine(new(lineStore))
		protocol, saved, err := machine.ReadHeader(&m)
		if err != nil {
			return
		}
		h, err := orderstate.NewHistory(protocol.Executed, protocol.LastTime, protocol.Starts, protocol.Sessions)
		if err != nil {
			return
		}
		whole := &pb.CheckpointHeader{}
		protocol.LastTime, protocol.Starts = h.TimeAt(protocol.Executed), h.Starts()
		protocol.Sessions = h.SessionStates(protocol.Executed)
		callAll(saved.tables)
		written, finish, err := machine.saveTables(protocol)
		if err != nil {
			t.Fatal(err)
		}
		finish()
		for _, part := range split(written) {
			proto.Merge(whole, part)
		}
		again, _, err := machine.ReadHeader(whole)
		again.Schema, protocol.Schema = nil, nil // compared below
		if err != nil || fmt.Sprint(again) != fmt.Sprint(protocol) {
			t.Fatalf("ReadHeader = %+v, %v; want %+v", again, err, protocol)
		}
		if !proto.Equal(whole, written) {
			t.Fatalf("the parts merge into %v, want %v", whole, written)
		}
		for _, p := range written.GetReplies() {
			id := orderstate.MessageID{
				Session: orderstate.Session(p.GetSession()), SeqNum: orderstate.SeqNum(p.GetSeqNum()),
			}
			r := machine.AwaitReply(t.Context(), id, 0)
			back, err := replies.FromProto(p)
			if err != nil || back.OrderNum != r.OrderNum || !bytes.Equal(back.Payload, r.Payload) {
				t.Fatalf("FromProto = %v, %v; want the original reply", back, err)
			}
		}
	})
}
