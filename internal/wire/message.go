package wire

import (
	"fmt"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Body is the content of a logged request or stream message.
type Body struct {
	Method  string // empty for stream messages after the first; their payload identifies the stream
	Payload []byte
}

// MessageOverhead is the measured heap usage of a logged request, in bytes, excluding its payload.
const MessageOverhead = 320

// Message builds the log representation of a request.
func (s *Seal) Message(
	id orderstate.MessageID, answeredUpTo orderstate.SeqNum, method string, payload []byte,
) orderstate.Message {
	m := newMessage(id, answeredUpTo, method, payload)
	m.Digest = s.Digest(id, answeredUpTo, method, payload)
	return m
}

func newMessage(
	id orderstate.MessageID, answeredUpTo orderstate.SeqNum, method string, payload []byte,
) orderstate.Message {
	return orderstate.Message{
		MessageID: id, AnsweredUpTo: answeredUpTo,
		Body: &Body{Method: method, Payload: payload}, Size: MessageOverhead + len(payload),
	}
}

// MessageFromProto validates and converts a logged request from a peer or a journal.
func (s *Seal) MessageFromProto(p *pb.LoggedMessage) (orderstate.Message, error) {
	m, err := MessageWithoutDigest(p)
	if err != nil {
		return orderstate.Message{}, err
	}
	if body, ok := m.Body.(*Body); ok {
		m.Digest = s.Digest(m.MessageID, m.AnsweredUpTo, body.Method, body.Payload)
	} else {
		m.Digest = s.DigestOpening(m.Nonce)
	}
	return m, nil
}

// MessageWithoutDigest validates and converts the message of a log entry from a peer or a journal.
// It leaves the digest 0, so the caller must compute that, unless the message has been compared
// with its order entry before.
func MessageWithoutDigest(p *pb.LoggedMessage) (orderstate.Message, error) {
	id := orderstate.MessageID{Session: orderstate.Session(p.GetSession()), SeqNum: orderstate.SeqNum(p.GetSeqNum())}

	// Two kinds of message have no seqNum: a command of the primary, and the opening of a session,
	// whose content is the client's random nonce.
	if id.SeqNum == 0 && p.GetIsCommand() {
		return newMessage(id, 0, "", p.GetMessage()), CheckCommand(p.GetMessage())
	}
	if id.SeqNum == 0 {
		if len(p.GetMessage()) != len(orderstate.Nonce{}) {
			return orderstate.Message{},
				fmt.Errorf("wire: open entry of session %d has an invalid nonce length %d", id.Session,
					len(p.GetMessage()))
		}
		return orderstate.Message{MessageID: id, Nonce: orderstate.Nonce(p.GetMessage()), Size: MessageOverhead}, nil
	}

	// This is a client's request. All calls of its session up to SeqNum minus Outstanding have
	// ended. That number must be below SeqNum, and must not underflow.
	if p.GetOutstanding() == 0 || p.GetOutstanding() > p.GetSeqNum() {
		return orderstate.Message{}, fmt.Errorf("wire: message %v has an invalid outstanding count %d",
			id, p.GetOutstanding())
	}
	answeredUpTo := orderstate.SeqNum(p.GetSeqNum() - p.GetOutstanding())
	return newMessage(id, answeredUpTo, p.GetMethod(), p.GetMessage()), nil
}

// MessageToProto converts m to its wire form. The payload of a session's open entry is its nonce.
func MessageToProto(m orderstate.Message) *pb.LoggedMessage {
	p := new(pb.LoggedMessage)
	FillMessage(p, m)
	return p
}

// FillMessage is like MessageToProto, but reuses p.
func FillMessage(p *pb.LoggedMessage, m orderstate.Message) {
	p.Session = uint64(m.Session)
	p.SeqNum = uint64(m.SeqNum)
	p.Outstanding = uint64(m.SeqNum - m.AnsweredUpTo)
	if body, ok := m.Body.(*Body); ok {
		p.Method = body.Method
		p.Message = body.Payload
		p.IsCommand = m.SeqNum == 0
	} else {
		p.Method = ""
		p.Message = m.Nonce[:]
		p.IsCommand = false
	}
}

// CloseAll groups entries into authenticated batches, each contiguous and within one epoch.
func (s *Seal) CloseAll(h *orderstate.History, known []orderstate.Ordered) ([]*pb.Run, error) {
	var runs []*pb.Run
	for len(known) > 0 {
		first := known[0]
		start, ok := h.StartOf(first.Epoch)
		if !ok {
			return nil, fmt.Errorf("wire: the start of epoch %d is unknown", first.Epoch)
		}
		r := orderstate.Run{Envelope: orderstate.Envelope{Epoch: first.Epoch, EpochFirst: start, First: first.OrderNum},
			Entries: make([]orderstate.OrderInfo, 0, min(len(known), MaxRun))}
		for r.Count < len(known) && r.Count < MaxRun && known[r.Count].Epoch == first.Epoch &&
			known[r.Count].OrderNum == first.OrderNum+orderstate.OrderNum(r.Count) {
			r.Entries = append(r.Entries, known[r.Count].OrderInfo)
			r.Count++
		}
		known = known[r.Count:]
		runs = append(runs, RunToProto(s.Close(r), false))
	}
	return runs, nil
}
