package wal

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Record is a decoded journal record.
type Record struct {
	*pb.JournalRecord
	Bytes []byte // its encoding
}

// Decode decodes a record from a journal or from a peer.
func Decode(b []byte) (Record, error) {
	r := Record{new(pb.JournalRecord), b}
	return r, proto.Unmarshal(b, r.JournalRecord)
}

// decodeWithoutMessages is like Decode, but skips the requests, which are most of a record.
func decodeWithoutMessages(b []byte) (Record, error) {
	var kept []byte
	for rest := b; len(rest) > 0; {
		field, _, n := protowire.ConsumeField(rest)
		if n < 0 {
			return Record{}, protowire.ParseError(n)
		}
		if field != messagesField {
			kept = append(kept, rest[:n]...)
		}
		rest = rest[n:]
	}
	return Decode(kept)
}

// last returns the last entry that r holds or has a checksum for. It returns 0 if r concerns no
// particular entry.
func (r Record) last() orderstate.OrderNum {
	if runs := r.GetOrder(); len(runs) > 0 {
		return lastOf(runs[len(runs)-1])
	}
	if c := r.GetChecksums(); len(c.GetValues()) > 0 && len(r.GetStarts()) == 0 {
		return orderstate.OrderNum(c.GetFirst() + uint64(len(c.GetValues())) - 1)
	}
	return 0
}

func lastOf(run *pb.Run) orderstate.OrderNum {
	return orderstate.OrderNum(run.GetFirst() + uint64(run.GetCount()) - 1)
}

// Entries is the part of a log that one record holds.
type Entries struct {
	Starts   []orderstate.Start
	Order    []orderstate.Ordered
	Messages []orderstate.Message
}

// Open authenticates and returns the entries of r.
func (r Record) Open(seal *wire.Seal) (Entries, error) { return r.open(seal, seal.MessageFromProto) }

// Reopen is like Open for a record whose entries have been recovered before. It does not compute
// the digests of the messages again.
func (r Record) Reopen(seal *wire.Seal) (Entries, error) {
	return r.open(seal, wire.MessageWithoutDigest)
}

func (r Record) open(seal *wire.Seal, convert func(*pb.LoggedMessage) (orderstate.Message, error)) (Entries, error) {
	announced, err := wire.RunsFromProto(r.GetOrder())
	if err != nil {
		return Entries{}, err
	}
	e := Entries{Starts: wire.StartsFromProto(r.GetStarts()),
		Order:    make([]orderstate.Ordered, 0, len(r.GetMessages())),
		Messages: make([]orderstate.Message, len(r.GetMessages()))}
	for _, a := range announced {
		run, err := seal.Open(a)
		if err != nil {
			return Entries{}, err
		}
		// A peer sends only part of its journal, which may omit the record with the epoch's start.
		e.Starts = append(e.Starts, orderstate.Start{Epoch: run.Epoch, First: run.EpochFirst})
		for _, o := range run.Entries {
			e.Order = append(e.Order, orderstate.Ordered{OrderInfo: o, Epoch: run.Epoch})
		}
	}
	for i, p := range r.GetMessages() {
		if e.Messages[i], err = convert(p); err != nil {
			return Entries{}, err
		}
	}
	return e, nil
}

// entriesPerRecord returns how many entries fit in a record with their requests, at least one.
func entriesPerRecord(h *orderstate.History, entries []orderstate.Ordered) int {
	bytes := 0
	for i, o := range entries {
		msg, _ := h.Lookup(o.Message())
		bytes += msg.Size
		if bytes > maxRecordBytes && i > 0 {
			return i
		}
	}
	return len(entries)
}

// encode encodes a record with the requests of entries. It returns several slices to avoid
// copying large payloads.
func encode(record *pb.JournalRecord, h *orderstate.History, entries []orderstate.Ordered) [][]byte {
	size := proto.Size(record)
	for _, o := range entries {
		if msg, ok := h.Lookup(o.Message()); ok {
			size += max(0, min(msg.Size-wire.MessageOverhead, maxCopyBytes)) + recordOverhead
		}
	}
	options := proto.MarshalOptions{}
	b, _ := options.MarshalAppend(make([]byte, 0, size), record) // cannot fail: no invalid UTF-8

	var parts [][]byte
	var p pb.LoggedMessage
	for _, o := range entries {
		msg, ok := h.Lookup(o.Message())
		if !ok || !o.Kind.HasMessage() {
			continue
		}

		// Marshal would copy the payload. So encode the message without it, and add the payload's
		// tag and length by hand, after which its bytes can follow in a slice of their own.
		wire.FillMessage(&p, msg)
		body := p.Message
		p.Message = nil
		size := proto.Size(&p) + protowire.SizeTag(payloadField) + protowire.SizeBytes(len(body))
		b = protowire.AppendTag(b, messagesField, protowire.BytesType)
		b = protowire.AppendVarint(b, uint64(size))
		b, _ = options.MarshalAppend(b, &p) // cannot fail: the method name is valid UTF-8
		b = protowire.AppendTag(b, payloadField, protowire.BytesType)
		b = protowire.AppendVarint(b, uint64(len(body)))

		if len(body) <= maxCopyBytes {
			b = append(b, body...)
			continue
		}
		parts = append(parts, b, body)
		b = nil
	}
	return append(parts, b)
}

const (
	maxRecordBytes              = 1 << 20  // request bytes per record, unless one request is larger
	messagesField, payloadField = 4, 5     // field numbers in pb.JournalRecord and pb.LoggedMessage
	stableField                 = 10       // in pb.JournalRecord
	syncedField                 = 8        // in pb.JournalRecord
	maxCopyBytes                = 16 << 10 // larger payloads are referenced instead of copied
	recordOverhead              = 64       // estimated encoding overhead per request, in bytes
)
