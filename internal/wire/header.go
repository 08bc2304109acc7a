// Package wire converts between network messages and the types of package orderstate. It validates
// and bounds all input from the network.
//
// It provides the call header ([Header]), authenticated order entries ([Seal]) and the chunking of
// large requests ([Chunks], [Assembler]).
package wire

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/bits"
	"slices"
	"time"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// HeaderKey is the key of the Header in request metadata and in reply trailers.
	HeaderKey = "understudy-bin"
	// ContentType is the content type of the RPCs of unary calls.
	ContentType = "application/grpc"
	// StatusDetailsKey is the trailer in which gRPC sends a status that has details.
	StatusDetailsKey = "grpc-status-details-bin"
	// PushbackKey is the trailer in which gRPC clients expect a pushback, in milliseconds.
	PushbackKey = "grpc-retry-pushback-ms"
	// MaxHeader limits an outgoing header, in bytes before base64 (the header limit rule). Entries
	// that do not fit are sent on the session stream.
	MaxHeader = 2 << 10
	// maxHeaderRead limits an incoming header.
	maxHeaderRead = 8 << 10
	// MaxMessage is the maximum size of a request.
	MaxMessage = format.MaxMessage
	// MaxInMessage is the maximum size of a message that has a header prefix.
	MaxInMessage = 64 << 10
	// MaxMethod is the maximum length of a full method name.
	MaxMethod = format.MaxMethod
	// ChunkSize is the maximum payload of a frame or other internal stream message.
	ChunkSize = 256 << 10
	// StreamWindow and ConnWindow are the HTTP/2 flow-control windows. They are static because
	// gRPC's dynamic windows cost a ping and its acknowledgement for every isolated message.
	StreamWindow = 1 << 20
	ConnWindow   = 4 << 20
)

// Header mirrors the Header message in header.proto, which documents the fields. Every call encodes
// and decodes two headers, so the codec is handwritten to avoid reflection and allocation.
// FuzzParseHeader compares it with the protobuf library.
type Header struct {
	Session               orderstate.Session
	SeqNum                orderstate.SeqNum
	SourceEpoch           orderstate.Epoch
	DestEpoch             orderstate.Epoch
	HeldUpTo              orderstate.OrderNum
	Outstanding           orderstate.SeqNum
	DestOrderInfo         []orderstate.Announcement
	SourceOrderInfo       []orderstate.Announcement
	OrderNum              orderstate.OrderNum
	FirstOrderNum, Stable orderstate.OrderNum
	RequiredSet           uint64
	LeaseRemainingUs      uint32 // at most MaxLease
	Level                 pb.Level
	RejectReason          pb.RejectReason
	After                 uint16 // SeqNum minus that of the call that must precede this one; 0 if none
	LoggedKiB             uint16
	Code                  uint8 // a codes.Code
	ReceiveLimitBits      uint8 // see SetReplyLimit
	Relay, Moved          bool
	Retryable, Granted    bool
	HasQuorum, NoShed     bool
	WaitMs, Connection    uint32
	ReadNumber            uint64
	Token                 uint64
	*StreamFields         // nil for a unary call

	inlineRun [1]orderstate.Announcement // storage for a one-element SourceOrderInfo, to avoid an allocation
}

// StreamFields are the header fields of streaming calls. Parse fills them only if the caller has
// allocated them.
type StreamFields struct {
	Type                       pb.StreamMessageType
	Stream                     orderstate.SeqNum
	Number, Accepted, Received uint64
	Tick, WindowCost           uint64
	ServedEpoch                orderstate.Epoch
	ReceiveLimit, OmittedSize  uint32
	Resumption                 pb.Resumption
	BodyFollows                bool
}

// Announce sets SourceOrderInfo to a single batch of order entries, without allocating.
func (h *Header) Announce(a orderstate.Announcement) { h.SourceOrderInfo = append(h.inlineRun[:0], a) }

// The numbers of the fields in header.proto.
const (
	fieldSession = iota + 1
	fieldSeqNum
	fieldSourceEpoch
	fieldDestEpoch
	fieldHeldUpTo
	fieldOutstanding
	fieldDestOrderInfo
	fieldSourceOrderInfo
	fieldOrderNum
	fieldFirstOrderNum
	fieldStable
	fieldRequiredSet
	fieldLeaseRemainingUs
	fieldLevel
	fieldRejectReason
	fieldCode
	fieldToken
	fieldType
	fieldStream
	fieldNumber
	fieldAccepted
	fieldReceived
	fieldTick
	fieldBodyFollows
	fieldResumption
	fieldRelay
	fieldAfter
	fieldMoved
	fieldRetryable
	fieldGranted
	fieldHasQuorum
	fieldWaitMs
	fieldReadNumber
	fieldNoShed
	fieldConnection
	fieldWindowCost
	fieldLoggedKiB
	fieldServedEpoch
	fieldReceiveLimitBits
	fieldReceiveLimit
	fieldOmittedSize
)

const (
	runEpoch = iota + 1
	runEpochFirst
	runFirst
	runCount
	runSealed
)

// AppendTo appends the protobuf encoding of h to b. Fields are not in numerical order.
func (h *Header) AppendTo(b []byte) []byte {
	b = h.appendNumbers(b)
	for _, a := range h.DestOrderInfo {
		b = appendRun(b, fieldDestOrderInfo, a)
	}
	for _, a := range h.SourceOrderInfo {
		b = appendRun(b, fieldSourceOrderInfo, a)
	}
	return b
}

func (h *Header) appendNumbers(b []byte) []byte {
	b = appendNumber(b, fieldSession, uint64(h.Session))
	b = appendNumber(b, fieldSeqNum, uint64(h.SeqNum))
	b = appendNumber(b, fieldSourceEpoch, uint64(h.SourceEpoch))
	b = appendNumber(b, fieldDestEpoch, uint64(h.DestEpoch))
	b = appendNumber(b, fieldHeldUpTo, uint64(h.HeldUpTo))
	b = appendNumber(b, fieldOutstanding, uint64(h.Outstanding))
	b = appendNumber(b, fieldOrderNum, uint64(h.OrderNum))
	b = appendNumber(b, fieldFirstOrderNum, uint64(h.FirstOrderNum))
	b = appendNumber(b, fieldStable, uint64(h.Stable))
	b = appendNumber(b, fieldRequiredSet, h.RequiredSet)
	b = appendNumber(b, fieldLeaseRemainingUs, uint64(h.LeaseRemainingUs))
	b = appendNumber(b, fieldLevel, uint64(h.Level))
	b = appendNumber(b, fieldRejectReason, uint64(h.RejectReason))
	b = appendNumber(b, fieldCode, uint64(h.Code))
	b = appendNumber(b, fieldToken, h.Token)
	if s := h.StreamFields; s != nil {
		b = appendNumber(b, fieldType, uint64(s.Type))
		b = appendNumber(b, fieldStream, uint64(s.Stream))
		b = appendNumber(b, fieldNumber, s.Number)
		b = appendNumber(b, fieldAccepted, s.Accepted)
		b = appendNumber(b, fieldReceived, s.Received)
		b = appendNumber(b, fieldTick, s.Tick)
		b = appendNumber(b, fieldWindowCost, s.WindowCost)
		b = appendNumber(b, fieldBodyFollows, protowire.EncodeBool(s.BodyFollows))
		b = appendNumber(b, fieldResumption, uint64(s.Resumption))
		b = appendNumber(b, fieldServedEpoch, uint64(s.ServedEpoch))
		b = appendNumber(b, fieldReceiveLimit, uint64(s.ReceiveLimit))
		b = appendNumber(b, fieldOmittedSize, uint64(s.OmittedSize))
	}
	b = appendNumber(b, fieldAfter, uint64(h.After))
	b = appendNumber(b, fieldMoved, protowire.EncodeBool(h.Moved))
	b = appendNumber(b, fieldRetryable, protowire.EncodeBool(h.Retryable))
	b = appendNumber(b, fieldGranted, protowire.EncodeBool(h.Granted))
	b = appendNumber(b, fieldHasQuorum, protowire.EncodeBool(h.HasQuorum))
	b = appendNumber(b, fieldNoShed, protowire.EncodeBool(h.NoShed))
	b = appendNumber(b, fieldConnection, uint64(h.Connection))
	b = appendNumber(b, fieldLoggedKiB, uint64(h.LoggedKiB))
	b = appendNumber(b, fieldReceiveLimitBits, uint64(h.ReceiveLimitBits))
	b = appendNumber(b, fieldWaitMs, uint64(h.WaitMs))
	b = appendNumber(b, fieldReadNumber, h.ReadNumber)
	return appendNumber(b, fieldRelay, protowire.EncodeBool(h.Relay))
}

// Size is the number of bytes that AppendTo adds.
func (h *Header) Size() int {
	var buf [maxNumbersSize]byte
	n := len(h.appendNumbers(buf[:0]))
	for _, a := range h.DestOrderInfo {
		n += 1 + protowire.SizeBytes(sizeRun(a))
	}
	for _, a := range h.SourceOrderInfo {
		n += 1 + protowire.SizeBytes(sizeRun(a))
	}
	return n
}

// maxNumbersSize is the maximum encoded size of all numeric fields.
const maxNumbersSize = fieldOmittedSize * (2 + binary.MaxVarintLen64)

// appendNumber appends a field, unless it is 0.
func appendNumber(b []byte, field protowire.Number, v uint64) []byte {
	if v == 0 {
		return b
	}
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.VarintType), v)
}

func sizeRun(a orderstate.Announcement) int {
	n := 0
	for _, v := range [...]uint64{uint64(a.Epoch), uint64(a.EpochFirst), uint64(a.First), uint64(a.Count)} {
		if v != 0 {
			n += 1 + protowire.SizeVarint(v)
		}
	}
	if len(a.Sealed) > 0 {
		n += 1 + protowire.SizeBytes(len(a.Sealed))
	}
	return n
}

func appendRun(b []byte, field protowire.Number, a orderstate.Announcement) []byte {
	b = protowire.AppendTag(b, field, protowire.BytesType)
	b = protowire.AppendVarint(b, uint64(sizeRun(a)))
	for i, v := range [...]uint64{uint64(a.Epoch), uint64(a.EpochFirst), uint64(a.First), uint64(a.Count)} {
		b = appendNumber(b, protowire.Number(i+1), v)
	}
	if len(a.Sealed) > 0 {
		b = protowire.AppendBytes(protowire.AppendTag(b, runSealed, protowire.BytesType), a.Sealed)
	}
	return b
}

// MaxLease is the longest remaining lease that a header can report.
const MaxLease = time.Hour

func clampLeaseUs(v uint64) uint32 { return uint32(min(v, uint64(MaxLease/time.Microsecond))) }

// StatusCode converts a status code to Header.Code. A code that is too large saturates.
func StatusCode(code uint32) uint8 { return uint8(min(code, math.MaxUint8)) }

// maxLimitBits bounds Header.ReceiveLimitBits, so that the limit fits in an int on every platform.
const maxLimitBits = 31

// SetReplyLimit declares the size of the largest unary reply that the client accepts, in bytes. The
// header rounds it down to a power of two, so that it takes one byte in each call's state.
func (h *Header) SetReplyLimit(limit int) {
	h.ReceiveLimitBits = 0
	if limit != DefaultReceiveLimit {
		h.ReceiveLimitBits = uint8(min(bits.Len(uint(max(limit, 1))), maxLimitBits))
	}
}

// MayExceedReplyLimit reports whether the client may reject a reply that has size bytes before
// any compression.
func (h *Header) MayExceedReplyLimit(size int) bool {
	limit := DefaultReceiveLimit
	if h.ReceiveLimitBits > 0 {
		limit = 1 << (h.ReceiveLimitBits - 1)
	}
	return MaxCompressedSize(size) > limit
}

// SmallReply is the size of a logged reply, in bytes, up to which Header.LoggedKiB is 0.
const SmallReply = 256

// ClampKiB converts a number of KiB for Header.LoggedKiB.
func ClampKiB(v uint64) uint16 { return uint16(min(v, math.MaxUint16)) }

// Distance converts a distance between seqNums to Header.After. One that is too large saturates.
func Distance(v uint64) uint16 { return uint16(min(v, math.MaxUint16)) }

// SetLeaseRemaining sets the remaining primary lease, clamped to [0, MaxLease].
func (h *Header) SetLeaseRemaining(left time.Duration) {
	h.LeaseRemainingUs = clampLeaseUs(uint64(max(left, 0) / time.Microsecond))
}

var errMalformedHeader = errors.New("wire: malformed header")

// Parse decodes a request or reply header, skipping unknown fields. It does not retain b. After an
// error h is invalid. A parsed Header must not be copied, because it may point into itself.
func (h *Header) Parse(b []byte) error {
	if len(b) > maxHeaderRead {
		return fmt.Errorf("wire: header of %d bytes exceeds the limit of %d", len(b), maxHeaderRead)
	}

	// Reset h. A caller that wants the fields of streaming calls has allocated StreamFields.
	*h = Header{StreamFields: h.StreamFields}
	if h.StreamFields != nil {
		*h.StreamFields = StreamFields{}
	}

	// All fields are numbers, except two lists of runs: those that the sender's group has ordered
	// (Source), and those that are reflected to the receiver's group (Dest).
	return rangeFields(b, func(field protowire.Number, v uint64) {
		h.set(field, v)
	}, func(field protowire.Number, v []byte) error {
		if field != fieldSourceOrderInfo && field != fieldDestOrderInfo {
			return nil
		}
		a, err := parseRun(v)
		switch {
		case field == fieldDestOrderInfo:
			h.DestOrderInfo = append(h.DestOrderInfo, a)
		case len(h.SourceOrderInfo) == 0:
			h.Announce(a) // stores the first run inside h, which saves an allocation
		default:
			h.SourceOrderInfo = append(h.SourceOrderInfo, a)
		}
		return err
	})
}

// set stores the decoded value of a numeric field of header.proto, and ignores an unknown field.
// Where Header has a narrower type than the proto, a value that is too large saturates.
func (h *Header) set(field protowire.Number, v uint64) {
	switch field {
	case fieldSession:
		h.Session = orderstate.Session(v)
	case fieldSeqNum:
		h.SeqNum = orderstate.SeqNum(v)
	case fieldSourceEpoch:
		h.SourceEpoch = orderstate.Epoch(v)
	case fieldDestEpoch:
		h.DestEpoch = orderstate.Epoch(v)
	case fieldHeldUpTo:
		h.HeldUpTo = orderstate.OrderNum(v)
	case fieldOutstanding:
		h.Outstanding = orderstate.SeqNum(v)
	case fieldOrderNum:
		h.OrderNum = orderstate.OrderNum(v)
	case fieldFirstOrderNum:
		h.FirstOrderNum = orderstate.OrderNum(v)
	case fieldStable:
		h.Stable = orderstate.OrderNum(v)
	case fieldRequiredSet:
		h.RequiredSet = v
	case fieldLeaseRemainingUs:
		h.LeaseRemainingUs = clampLeaseUs(v)
	case fieldLevel:
		h.Level = pb.Level(int32(v))
	case fieldRejectReason:
		h.RejectReason = pb.RejectReason(int32(v))
	case fieldCode:
		h.Code = StatusCode(uint32(v))
	case fieldToken:
		h.Token = v
	case fieldAfter:
		h.After = Distance(v)
	case fieldMoved:
		h.Moved = protowire.DecodeBool(v)
	case fieldRetryable:
		h.Retryable = protowire.DecodeBool(v)
	case fieldGranted:
		h.Granted = protowire.DecodeBool(v)
	case fieldHasQuorum:
		h.HasQuorum = protowire.DecodeBool(v)
	case fieldNoShed:
		h.NoShed = protowire.DecodeBool(v)
	case fieldConnection:
		h.Connection = uint32(v)
	case fieldLoggedKiB:
		h.LoggedKiB = ClampKiB(uint64(uint32(v)))
	case fieldReceiveLimitBits:
		h.ReceiveLimitBits = uint8(min(uint32(v), maxLimitBits))
	case fieldWaitMs:
		h.WaitMs = uint32(v)
	case fieldReadNumber:
		h.ReadNumber = v
	case fieldRelay:
		h.Relay = protowire.DecodeBool(v)
	}
	if h.StreamFields != nil {
		h.StreamFields.set(field, v)
	}
}

// set stores the decoded value of a field of header.proto that only streaming calls use. It ignores
// any other field.
func (s *StreamFields) set(field protowire.Number, v uint64) {
	switch field {
	case fieldType:
		s.Type = pb.StreamMessageType(int32(v))
	case fieldStream:
		s.Stream = orderstate.SeqNum(v)
	case fieldNumber:
		s.Number = v
	case fieldAccepted:
		s.Accepted = v
	case fieldReceived:
		s.Received = v
	case fieldTick:
		s.Tick = v
	case fieldWindowCost:
		s.WindowCost = v
	case fieldBodyFollows:
		s.BodyFollows = protowire.DecodeBool(v)
	case fieldResumption:
		s.Resumption = pb.Resumption(int32(v))
	case fieldServedEpoch:
		s.ServedEpoch = orderstate.Epoch(v)
	case fieldReceiveLimit:
		s.ReceiveLimit = uint32(v)
	case fieldOmittedSize:
		s.OmittedSize = uint32(v)
	}
}

// parseRun decodes a run of order entries and checks its bounds. It does not verify the MAC.
func parseRun(b []byte) (a orderstate.Announcement, err error) {
	var count uint32
	err = rangeFields(b, func(field protowire.Number, v uint64) {
		switch field {
		case runEpoch:
			a.Epoch = orderstate.Epoch(v)
		case runEpochFirst:
			a.EpochFirst = orderstate.OrderNum(v)
		case runFirst:
			a.First = orderstate.OrderNum(v)
		case runCount:
			count = uint32(v)
		}
	}, func(field protowire.Number, v []byte) error {
		if field == runSealed {
			a.Sealed = slices.Clone(v)
		}
		return nil
	})
	a.Count = int(count)
	if err == nil {
		err = checkRun(a)
	}
	return a, err
}

// rangeFields calls number for each varint field of b, and bytes for each length-delimited field.
// It skips other wire types.
func rangeFields(b []byte, number func(protowire.Number, uint64), bytes func(protowire.Number, []byte) error) error {
	for len(b) > 0 {
		field, kind, n := protowire.ConsumeTag(b)
		if n < 0 || field > protowire.MaxValidNumber {
			return errMalformedHeader
		}
		b = b[n:]
		switch kind {
		case protowire.VarintType:
			var v uint64
			v, n = protowire.ConsumeVarint(b)
			if n >= 0 {
				number(field, v)
			}
		case protowire.BytesType:
			var v []byte
			v, n = protowire.ConsumeBytes(b)
			if n >= 0 {
				if err := bytes(field, v); err != nil {
					return err
				}
			}
		default:
			n = protowire.ConsumeFieldValue(field, kind, b)
		}
		if n < 0 {
			return errMalformedHeader
		}
		b = b[n:]
	}
	return nil
}

// MetadataValue returns the encoding of h to store under HeaderKey.
func (h *Header) MetadataValue() string { return string(h.AppendTo(make([]byte, 0, h.Size()))) }

// FromMetadata decodes h from the metadata values under HeaderKey.
func (h *Header) FromMetadata(values []string) error {
	if len(values) != 1 {
		return fmt.Errorf("wire: got %d values for %s, want 1", len(values), HeaderKey)
	}
	return h.Parse([]byte(values[0]))
}

// headerField is the field number of a header that is prefixed to a message. The highest valid
// number avoids collisions with application fields, and other decoders see an unknown field.
const headerField protowire.Number = protowire.MaxValidNumber

// headerTag starts every message that has a header prefix.
var headerTag = string(protowire.AppendTag(nil, headerField, protowire.BytesType))

// appendPrefix appends the tag and length that precede a header of the given size.
func appendPrefix(b []byte, size int) []byte {
	return protowire.AppendVarint(append(b, headerTag...), uint64(size))
}

func hasHeader(b []byte) bool {
	return len(b) >= len(headerTag) && string(b[:len(headerTag)]) == headerTag
}

// SplitHeader splits b into its header prefix, which is nil if absent, and the payload.
func SplitHeader(b []byte) (header, message []byte, err error) {
	if !hasHeader(b) {
		return nil, b, nil
	}
	header, n := protowire.ConsumeBytes(b[len(headerTag):])
	if n < 0 {
		return nil, nil, errMalformedHeader
	}
	return header, b[len(headerTag)+n:], nil
}

// FromMessage decodes the header prefix of b, if any, and returns the payload, which aliases b.
func (h *Header) FromMessage(b []byte) (message []byte, carried bool, err error) {
	header, message, err := SplitHeader(b)
	if err != nil || header == nil {
		return message, false, err
	}
	return message, true, h.Parse(header)
}

// CheckRequest validates a request header. A SeqNum of 0 denotes a read-only call.
func CheckRequest(h *Header) error {
	switch {
	case h.Session == 0:
		return errors.New("wire: request needs a session")
	case (h.Outstanding == 0) != (h.SeqNum == 0) || h.Outstanding > h.SeqNum:
		// SeqNum minus Outstanding is the seqNum up to which all calls have ended. For a write it
		// must be below SeqNum, and must not underflow. A read has neither number.
		return fmt.Errorf("wire: seqNum %d cannot have %d outstanding calls", h.SeqNum, h.Outstanding)
	case h.After != 0 && orderstate.SeqNum(h.After) >= h.Outstanding:
		// A one-way call asks to be ordered after the call with SeqNum minus After. That call must
		// not be among those that have ended.
		return fmt.Errorf("wire: the predecessor of seqNum %d is not outstanding", h.SeqNum)
	case h.Level < 0 || h.Level > pb.Level_LEVEL_STABLE:
		return fmt.Errorf("wire: unknown level %d", h.Level)
	}
	return nil
}

// CallID returns the ID of a unary request; see the function CallID.
func (h *Header) CallID() uint64 {
	if h.SeqNum == 0 {
		return MinReadID + h.ReadNumber
	}
	return uint64(h.SeqNum)
}

// Request returns the message ID and the low-water mark of a request header.
func (h *Header) Request() (id orderstate.MessageID, answeredUpTo orderstate.SeqNum) {
	return orderstate.MessageID{Session: h.Session, SeqNum: h.SeqNum}, h.SeqNum - h.Outstanding
}

// StartsToProto converts epoch starts to their wire form.
func StartsToProto(starts []orderstate.Start) []*pb.Start {
	ps := make([]*pb.Start, len(starts))
	for i, s := range starts {
		ps[i] = &pb.Start{Epoch: uint64(s.Epoch), FirstOrderNum: uint64(s.First)}
	}
	return ps
}

// StartsFromProto is the inverse of StartsToProto.
func StartsFromProto(ps []*pb.Start) []orderstate.Start {
	starts := make([]orderstate.Start, len(ps))
	for i, p := range ps {
		starts[i] = orderstate.Start{Epoch: orderstate.Epoch(p.GetEpoch()),
			First: orderstate.OrderNum(p.GetFirstOrderNum())}
	}
	return starts
}
