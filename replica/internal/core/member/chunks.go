package member

import (
	"errors"
	"fmt"
	"log/slog"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// splitMessage splits a logged request into chunks. The receiver then sees progress during a large
// transfer, and each chunk counts as a heartbeat.
func splitMessage(p *pb.LoggedMessage) []*pb.LoggedMessage {
	if len(p.GetMessage()) <= wire.ChunkSize {
		return []*pb.LoggedMessage{p}
	}

	// Only the first chunk identifies the request. Each one states how many bytes follow it.
	rest := p.GetMessage()
	var chunks []*pb.LoggedMessage
	for c := (&pb.LoggedMessage{Session: p.Session, SeqNum: p.SeqNum, Outstanding: p.Outstanding,
		Method: p.Method, IsCommand: p.IsCommand}); len(rest) > 0; c = new(pb.LoggedMessage) {
		n := min(len(rest), wire.ChunkSize)
		c.Message = rest[:n]
		rest = rest[n:]
		c.RemainingBytes = uint32(len(rest))
		chunks = append(chunks, c)
	}
	return chunks
}

// messageAssembler reassembles the chunked requests of one stream. The zero value is ready to use.
type messageAssembler struct{ partial *pb.LoggedMessage }

// add appends a chunk of a request that another replica is sending. It returns the request once it
// is complete, and nil before. a.partial holds the chunks so far, and is nil between requests.
func (a *messageAssembler) add(p *pb.LoggedMessage) (*pb.LoggedMessage, error) {
	have := len(p.GetMessage())
	more := uint64(p.GetRemainingBytes())

	// The first chunk declares the total size. Check it before any memory is held for the rest.
	if a.partial == nil {
		switch {
		case uint64(have)+more > wire.MaxMessage:
			return nil, fmt.Errorf("replica: message has %d bytes; the limit is %d", uint64(have)+more,
				wire.MaxMessage)
		case more == 0:
			return p, nil
		}
		a.partial = p
		return nil, nil
	}

	// A later chunk must advance toward that size, or the request could grow or last without limit.
	whole := a.partial
	beginsAnother := p.GetSession() != 0 // only a first chunk has an ID
	changesSize := uint64(have)+more != uint64(whole.RemainingBytes)
	if beginsAnother || have == 0 || changesSize {
		return nil, errors.New("replica: chunk does not continue the previous message")
	}

	whole.Message = append(whole.Message, p.GetMessage()...)
	whole.RemainingBytes = p.GetRemainingBytes()
	if more > 0 {
		return nil, nil
	}
	a.partial = nil
	return whole, nil
}

// fitsInChunk reports whether the requests of a response are small enough to be sent together.
func fitsInChunk(out *pb.ReplicateResponse) bool {
	size := 0
	for _, m := range out.Messages {
		size += len(m.Message)
	}
	return size <= wire.ChunkSize
}

// takeMessages moves the requests of out into a new response, which must be sent before out. The
// sequence stays: welcome, requests, order entries.
func takeMessages(out *pb.ReplicateResponse) *pb.ReplicateResponse {
	first := &pb.ReplicateResponse{Welcome: out.Welcome, EpochStart: out.EpochStart, Messages: out.Messages}
	out.Welcome = nil
	out.EpochStart = nil
	out.Messages = nil
	return first
}

// splitResponse splits a result of takeMessages into responses of about one chunk each.
func splitResponse(out *pb.ReplicateResponse) []*pb.ReplicateResponse {
	part := &pb.ReplicateResponse{Welcome: out.Welcome, EpochStart: out.EpochStart}
	var split []*pb.ReplicateResponse
	if out.Welcome != nil { // see maxWelcomeBytes
		split = append(split, part)
		part = new(pb.ReplicateResponse)
	}
	size := 0
	for _, m := range out.Messages {
		for _, c := range splitMessage(m) {
			size += len(c.Message)
			if size > wire.ChunkSize && len(part.Messages) > 0 {
				split = append(split, part)
				part = new(pb.ReplicateResponse)
				size = len(c.Message)
			}
			part.Messages = append(part.Messages, c)
		}
	}
	return append(split, part)
}

// splitRun splits a run (a batch of consecutive order entries) after its first n entries.
func splitRun(r orderstate.Run, n int) (older, newer orderstate.Run) {
	older = r
	newer = r
	older.Count = n
	older.Entries = r.Entries[:n]
	newer.First = r.First + orderstate.OrderNum(n)
	newer.Count = r.Count - n
	newer.Entries = r.Entries[n:]
	return older, newer
}

// Message builds the log representation of a request.
func (cm *common) Message(
	id orderstate.MessageID, answeredUpTo orderstate.SeqNum, method string, payload []byte,
) orderstate.Message {
	return cm.seal.Message(id, answeredUpTo, method, payload)
}

// verifyRuns returns the batches of order entries with valid MACs. It counts and logs the others.
func (cm *common) verifyRuns(announced []orderstate.Announcement) []orderstate.Run {
	var runs []orderstate.Run
	for _, a := range announced {
		r, err := cm.seal.Open(a)
		if err != nil {
			cm.Stats.AuthFailures.Add(1)
			cm.logThrottled(slog.LevelWarn, "rejected order announcement with invalid seal",
				"run", a.Envelope.String(), "err", err)
			continue
		}
		runs = append(runs, r)
	}
	return runs
}
