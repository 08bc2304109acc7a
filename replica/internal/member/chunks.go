package member

import (
	"errors"
	"fmt"
	"log/slog"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// This file has how large messages travel between replicas: in chunks, so that whoever waits for
// one sees it move, and the heartbeat that every message is doesn't wait for it.

// chunked splits a message of the log into chunks.
func splitMessage(p *pb.LoggedMessage) []*pb.LoggedMessage {
	if len(p.GetMessage()) <= wire.ChunkSize {
		return []*pb.LoggedMessage{p}
	}
	rest := p.GetMessage()
	var chunks []*pb.LoggedMessage
	for c := (&pb.LoggedMessage{Session: p.Session, SeqNum: p.SeqNum, Outstanding: p.Outstanding,
		Method: p.Method, IsEffectResult: p.IsEffectResult}); len(rest) > 0; c = new(pb.LoggedMessage) {
		n := min(len(rest), wire.ChunkSize)
		c.Message, rest = rest[:n], rest[n:]
		c.RemainingBytes = uint32(len(rest))
		chunks = append(chunks, c)
	}
	return chunks
}

// parts puts the messages of one stream together from their chunks. The zero value is ready.
type messageAssembler struct{ partial *pb.LoggedMessage }

// add returns a message when it is whole.
func (a *messageAssembler) add(p *pb.LoggedMessage) (*pb.LoggedMessage, error) {
	have, more := len(p.GetMessage()), uint64(p.GetRemainingBytes())
	if a.partial == nil {
		switch {
		case uint64(have)+more > wire.MaxMessage:
			return nil, fmt.Errorf("replica: a message of %d bytes; at most %d are taken", uint64(have)+more,
				wire.MaxMessage)
		case more == 0:
			return p, nil
		}
		a.partial = p
		return nil, nil
	}
	whole := a.partial
	if p.GetSession() != 0 || have == 0 || uint64(have)+more != uint64(whole.RemainingBytes) {
		return nil, errors.New("replica: a chunk doesn't continue its message")
	}
	whole.Message, whole.RemainingBytes = append(whole.Message, p.GetMessage()...), p.GetRemainingBytes()
	if more > 0 {
		return nil, nil
	}
	a.partial = nil
	return whole, nil
}

// before splits what a follower is sent, so that no part is much larger than a chunk, and returns
// the parts that come before what is left of it; mostly none. Messages come first, as they come
// before the order in one part, and after the welcome.
func splitResponse(out *pb.ReplicateResponse) []*pb.ReplicateResponse {
	size := 0
	for _, m := range out.Messages {
		size += len(m.Message)
	}
	if size <= wire.ChunkSize {
		return nil
	}
	part := &pb.ReplicateResponse{Welcome: out.Welcome, EpochStart: out.EpochStart}
	var split []*pb.ReplicateResponse
	size = 0
	for _, m := range out.Messages {
		for _, c := range splitMessage(m) {
			if size += len(c.Message); size > wire.ChunkSize && len(part.Messages) > 0 {
				split = append(split, part)
				part, size = new(pb.ReplicateResponse), len(c.Message)
			}
			part.Messages = append(part.Messages, c)
		}
	}
	out.Welcome, out.EpochStart, out.Messages = nil, nil, nil
	return append(split, part)
}

// split cuts a run behind its first n entries.
func splitRun(r orderstate.Run, n int) (older, newer orderstate.Run) {
	older, newer = r, r
	older.Count, older.Entries = n, r.Entries[:n]
	newer.First, newer.Count, newer.Entries = r.First+orderstate.OrderNum(n), r.Count-n, r.Entries[n:]
	return older, newer
}

// messageOf checks a message that a peer has sent.
func (cm *common) decodeMessage(p *pb.LoggedMessage) (orderstate.Message, error) {
	id := orderstate.MessageID{Session: orderstate.Session(p.GetSession()), SeqNum: orderstate.SeqNum(p.GetSeqNum())}
	if id.SeqNum == 0 && p.GetIsEffectResult() {
		return cm.Message(id, 0, "", p.GetMessage()), nil
	}
	if id.SeqNum == 0 {
		if len(p.GetMessage()) != len(orderstate.Nonce{}) {
			return orderstate.Message{},
				fmt.Errorf("replica: the opening of session %d has a nonce of %d bytes", id.Session,
					len(p.GetMessage()))
		}
		n := orderstate.Nonce(p.GetMessage())
		return orderstate.Message{MessageID: id, Digest: cm.seal.DigestOpening(n), Nonce: n, Size: entryOverhead}, nil
	}
	if p.GetOutstanding() == 0 || p.GetOutstanding() > p.GetSeqNum() {
		return orderstate.Message{}, fmt.Errorf("replica: message %v can't have %d outstanding", id, p.GetOutstanding())
	}
	mark := orderstate.SeqNum(p.GetSeqNum() - p.GetOutstanding())
	return cm.Message(id, mark, p.GetMethod(), p.GetMessage()), nil
}

// entryOverhead is what a message of the log takes besides its bytes: measured, as the heap grows
// by it.
const entryOverhead = 320

// Message is a request as it is logged and ordered.
func (cm *common) Message(
	id orderstate.MessageID, answeredUpTo orderstate.SeqNum, method string, payload []byte,
) orderstate.Message {
	return orderstate.Message{
		MessageID: id, AnsweredUpTo: answeredUpTo, Digest: cm.seal.Digest(id, answeredUpTo, method, payload),
		Body: &executor.Body{Method: method, Payload: payload}, Size: entryOverhead + len(payload),
	}
}

// loggedMessage wraps a message of the log; an opening's bytes are its nonce.
func loggedMessage(m orderstate.Message) *pb.LoggedMessage {
	p := new(pb.LoggedMessage)
	fillLoggedMessage(p, m)
	return p
}

// wraps makes p the wrapping of a message of the log.
func fillLoggedMessage(p *pb.LoggedMessage, m orderstate.Message) {
	p.Session, p.SeqNum, p.Outstanding = uint64(m.Session), uint64(m.SeqNum), uint64(m.SeqNum-m.AnsweredUpTo)
	if body, ok := m.Body.(*executor.Body); ok {
		p.Method, p.Message, p.IsEffectResult = body.Method, body.Payload, m.SeqNum == 0
	} else {
		p.Method, p.Message, p.IsEffectResult = "", m.Nonce[:], false
	}
}

// open checks the seals of announcements; a forged one is refused and counted (section 11).
func (cm *common) verifyRuns(announced []orderstate.Announcement) []orderstate.Run {
	var runs []orderstate.Run
	for _, a := range announced {
		r, err := cm.seal.Open(a)
		if err != nil {
			cm.Stats.AuthFailures.Add(1)
			cm.logThrottled(slog.LevelWarn, "refused an announcement", "run", a.Envelope.String(), "error", err)
			continue
		}
		runs = append(runs, r)
	}
	return runs
}

// runsOf makes runs of a history's entries: of one epoch each, without gaps.
func (cm *common) sealRuns(h *orderstate.History, known []orderstate.Ordered) ([]*pb.Run, error) {
	var runs []*pb.Run
	for len(known) > 0 {
		first := known[0]
		start, ok := h.StartOf(first.Epoch)
		if !ok {
			return nil, fmt.Errorf("replica: no start is known of epoch %d", first.Epoch)
		}
		r := orderstate.Run{Envelope: orderstate.Envelope{Epoch: first.Epoch, EpochFirst: start, First: first.OrderNum},
			Entries: make([]orderstate.OrderInfo, 0, min(len(known), wire.MaxRun))}
		for r.Count < len(known) && r.Count < wire.MaxRun && known[r.Count].Epoch == first.Epoch &&
			known[r.Count].OrderNum == first.OrderNum+orderstate.OrderNum(r.Count) {
			r.Entries = append(r.Entries, known[r.Count].OrderInfo)
			r.Count++
		}
		known = known[r.Count:]
		runs = append(runs, wire.RunToProto(cm.seal.Close(r), false))
	}
	return runs, nil
}
