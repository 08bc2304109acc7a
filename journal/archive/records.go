package archive

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The limits of an encoded record. One request may exceed them.
const (
	maxRecordEntries = 1024
	maxRecordBytes   = 1 << 20
)

// logEntry is an entry with everything that a journal records about it.
type logEntry struct {
	orderstate.OrderInfo
	origin
	message  *pb.LoggedMessage // nil if its kind has none
	checksum uint64            // of the primary's output, or 0 if it is unknown
}

// origin is what the entries of one encoded record have in common.
type origin struct {
	epoch    orderstate.Start
	protocol uint32
	release  Release // of the primary that accepted the entry
	version  string  // the version that can restore the entry without an operator's approval
}

func (e *logEntry) position() position { return position{entry: uint64(e.OrderNum), time: e.Time} }

// isUnverified reports whether e is a request without the checksum of the primary's output. A
// replay can execute such a request, but cannot check its result.
func (e *logEntry) isUnverified() bool { return e.Kind == orderstate.Request && e.checksum == 0 }

// appendEntries authenticates the entries of r, and appends those that log lacks. log holds
// consecutive entries, of which the first has the order number after+1.
//
// It returns errDiscontinuous if an entry is missing between log and r. It returns another error if
// r is malformed, or if a MAC is wrong.
func appendEntries(log []logEntry, after uint64, seal *wire.Seal, r *pb.JournalRecord) ([]logEntry, error) {
	runs, err := wire.RunsFromProto(r.GetOrder())
	if err != nil {
		return log, err
	}

	// The record stores the entries in runs, which are sequences under one MAC. It stores their
	// messages apart, in the same order. Some kinds of entries have no message.
	messages := r.GetMessages()
	for _, sealed := range runs {
		// Open verifies the run's MAC.
		run, err := seal.Open(sealed)
		if err != nil {
			return log, err
		}
		from := origin{epoch: orderstate.Start{Epoch: run.Epoch, First: run.EpochFirst}, protocol: r.GetProtocol(),
			release: Release{Version: r.GetVersion()}}

		for _, info := range run.Entries {
			e := logEntry{OrderInfo: info, origin: from}
			e.setRelease(r.GetChecksums())
			if info.Kind.HasMessage() {
				if len(messages) == 0 {
					return log, fmt.Errorf("entry %d has no message", info.OrderNum)
				}
				e.message = messages[0]
				messages = messages[1:]
			}

			// Skip an entry that log has already. The records that a replica copies from a peer
			// overlap its own.
			switch next := after + uint64(len(log)) + 1; {
			case uint64(info.OrderNum) == next:
				log = append(log, e)
			case uint64(info.OrderNum) > next:
				return log, errDiscontinuous
			}
		}
	}
	return log, nil
}

var errDiscontinuous = errors.New("the log does not continue the timeline")

// addChecksums copies the output checksums in c to the matching entries of log, which starts at
// order number after+1. It also updates the release of those entries. It ignores the checksums of
// other entries, and the value 0, which means unknown.
func addChecksums(log []logEntry, after uint64, c *pb.Checksums) {
	for i, sum := range c.GetValues() {
		k := c.GetFirst() + uint64(i)
		isInLog := k > after && k-after <= uint64(len(log))
		if sum != 0 && isInLog {
			e := &log[k-after-1]
			e.checksum = sum
			e.setRelease(c) // a backup can log an entry before it knows the new primary's release
		}
	}
}

// setRelease sets the release that accepted e, if c names that release. It also sets e.version,
// because by default the release that accepted an entry is the one that can restore it.
//
// c lists the releases in log order, each with its first entry. So the last release that starts at
// or before e has accepted e.
func (e *logEntry) setRelease(c *pb.Checksums) {
	for _, r := range c.GetReleases() {
		if r.GetFirst() <= uint64(e.OrderNum) {
			e.release = Release{Version: r.GetVersion(), Build: r.GetBuild()}
		}
	}
	e.version = e.release.Version
}

// encodeRecords encodes stable entries as journal records. Each record has one run: consecutive
// entries that have the same origin, under one new MAC.
//
// The journal's original records cannot be reused. A segment or an export can start or end inside
// one of their runs, and the MAC of a run is not valid for a part of it.
func encodeRecords(seal *wire.Seal, log []logEntry) []*pb.JournalRecord {
	var records []*pb.JournalRecord
	for len(log) > 0 {
		from := log[0].origin
		first := log[0].OrderNum
		run := orderstate.Run{
			Envelope: orderstate.Envelope{Epoch: from.epoch.Epoch, EpochFirst: from.epoch.First, First: first},
		}
		release := &pb.Release{First: uint64(first), Build: from.release.Build, Version: from.release.Version}
		r := &pb.JournalRecord{Protocol: from.protocol, Version: from.version,
			Checksums: &pb.Checksums{First: uint64(first), Releases: []*pb.Release{release}}}

		// Fill the record until the origin changes or a limit is reached. The first entry always
		// fits, so the outer loop makes progress.
		size := 0
		for _, e := range log[:min(len(log), maxRecordEntries)] {
			if e.origin != from || size >= maxRecordBytes {
				break
			}
			run.Entries = append(run.Entries, e.OrderInfo)
			r.Checksums.Values = append(r.Checksums.Values, e.checksum)
			if e.message != nil {
				r.Messages = append(r.Messages, e.message)
				size += len(e.message.GetMessage())
			}
		}

		// Complete the record. seal.Close computes the run's MAC; the seal stays usable.
		run.Count = len(run.Entries)
		const envelopeOnly = false // the record needs the sealed entries too
		r.Order = []*pb.Run{wire.RunToProto(seal.Close(run), envelopeOnly)}
		r.Stable = uint64(run.Last())
		records = append(records, r)
		log = log[run.Count:]
	}
	return records
}

// decodeSegment returns the entries of m, which is the content of the segment s. It fails if a
// record has a newer protocol, if the MAC of an entry or a message is wrong, or if the entries are
// not those that the name of s claims.
func decodeSegment(s segment, m *pb.ArchiveSegment) (log []logEntry, err error) {
	seal := wire.NewSeal(m.GetSecret())
	for _, r := range m.GetRecords() {
		if err := format.CheckProtocol("the segment has protocol", r.GetProtocol(), wire.Protocol); err != nil {
			return nil, err
		}
		if log, err = appendEntries(log, s.after.entry, seal, r); err != nil {
			return nil, err
		}
		addChecksums(log, s.after.entry, r.GetChecksums())
	}

	// appendEntries has authenticated the entries, but not their messages.
	last := s.after
	for _, e := range log {
		last = e.position()
		if e.message == nil {
			continue
		}

		// MessageFromProto computes the message's digest with the group's secret.
		message, err := seal.MessageFromProto(e.message)
		if err != nil {
			return nil, err
		}

		// The entry's MAC covers e.Digest, so an altered or swapped message cannot match.
		if message.MessageID != e.Message() || message.Digest != e.Digest {
			return nil, fmt.Errorf("entry %d does not match its message", e.OrderNum)
		}
	}

	if last != s.last {
		return nil, fmt.Errorf("its last entry, %d, does not match its name", last.entry)
	}
	return log, nil
}

// The numbers of the fields that are read without decoding their message.
const (
	recordOrderField     = 2
	recordChecksumsField = 5
	recordStableField    = 10
	runFirstField        = 3
	runCountField        = 4

	outcomeRequestField = 1

	commandShardField      = 4
	shardSlotsField        = 1
	commandRowsField       = 6
	rowsDiscardedField     = 2
	discardedPromotedField = 3
)

// movesSlots reports whether e is a move: a command that changes which slots the group owns.
func (e *logEntry) movesSlots() bool {
	return e.commandField(commandShardField, shardSlotsField) != nil
}

// isPromotion reports whether e is the command of a promotion, with which the group adopts the
// state of a replica that has diverged. Replaying the log does not produce that state.
func (e *logEntry) isPromotion() bool {
	return varint(e.commandField(commandRowsField, rowsDiscardedField, discardedPromotedField)) != 0
}

// commandField returns the encoded value of a nested field of the pb.Command in e. path has the
// field numbers, outermost first. The result is nil if e is not a command, or lacks the field.
func (e *logEntry) commandField(path ...protowire.Number) []byte {
	if e.Kind != orderstate.Command {
		return nil
	}
	value := e.message.GetMessage()
	for _, number := range path {
		value = lastField(value, number)
	}
	return value
}

// lastField returns the value of a field in an encoded protobuf message, or nil. If the field
// occurs several times, it returns the last value.
func lastField(encoded []byte, number protowire.Number) (last []byte) {
	visitFields(encoded, func(n protowire.Number, value []byte) {
		if n == number {
			last = value
		}
	})
	return last
}

// visitFields calls visit for each field of an encoded protobuf message, and silently stops at the
// first malformed one. The value has neither its tag nor a length prefix.
func visitFields(encoded []byte, visit func(number protowire.Number, value []byte)) {
	for len(encoded) > 0 {
		number, kind, tagSize := protowire.ConsumeTag(encoded)
		if tagSize < 0 {
			return
		}
		size := protowire.ConsumeFieldValue(number, kind, encoded[tagSize:])
		if size < 0 {
			return
		}

		value := encoded[tagSize : tagSize+size]
		if kind == protowire.BytesType {
			value, _ = protowire.ConsumeBytes(value)
		}
		visit(number, value)
		encoded = encoded[tagSize+size:]
	}
}

// varint decodes the value of an integer field, as visitFields passes it. It returns 0 for nil.
func varint(value []byte) uint64 {
	v, _ := protowire.ConsumeVarint(value)
	return v
}
