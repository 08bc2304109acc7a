package wire

import (
	"bytes"
	"encoding/base64"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/testutil/corpus"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// asProto converts h to the generated message type.
func asProto(h *Header) *pb.Header {
	stream := h.StreamFields
	if stream == nil {
		stream = new(StreamFields)
	}
	return &pb.Header{
		Session: uint64(h.Session), SeqNum: uint64(h.SeqNum), SourceEpoch: uint64(h.SourceEpoch),
		DestEpoch: uint64(h.DestEpoch), HeldUpTo: uint64(h.HeldUpTo), Outstanding: uint64(h.Outstanding),
		DestOrderInfo: runsToProto(h.DestOrderInfo, false), SourceOrderInfo: runsToProto(h.SourceOrderInfo, false),
		OrderNum: uint64(h.OrderNum), FirstOrderNum: uint64(h.FirstOrderNum), Stable: uint64(h.Stable),
		RequiredSet: h.RequiredSet, LeaseRemainingUs: uint64(h.LeaseRemainingUs), Level: h.Level,
		RejectReason: h.RejectReason, Code: uint32(h.Code), Token: h.Token,
		Type: stream.Type, Stream: uint64(stream.Stream), Number: stream.Number, Accepted: stream.Accepted,
		Received: stream.Received, WindowCost: stream.WindowCost, ServedEpoch: uint64(stream.ServedEpoch),
		Tick: stream.Tick, BodyFollows: stream.BodyFollows, Resumption: stream.Resumption, Relay: h.Relay,
		After: uint64(h.After), Moved: h.Moved, Retryable: h.Retryable, Granted: h.Granted,
		HasQuorum: h.HasQuorum, NoShed: h.NoShed, WaitMs: h.WaitMs, ReadNumber: h.ReadNumber, Connection: h.Connection,
		LoggedKib: uint32(h.LoggedKiB), ReceiveLimitBits: uint32(h.ReceiveLimitBits),
		ReceiveLimit: stream.ReceiveLimit, OmittedSize: stream.OmittedSize,
	}
}

func marshal(t testing.TB, h *pb.Header) string {
	t.Helper()
	b, err := proto.Marshal(h)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

func newStreamHeader() *Header { return &Header{StreamFields: new(StreamFields)} }

func same(a, b *Header) bool { return proto.Equal(asProto(a), asProto(b)) }

// request and reply are typical headers.
var (
	request = &Header{Session: 1000, SeqNum: 1 << 20, DestEpoch: 1 << 20, HeldUpTo: 1 << 27, Outstanding: 64,
		Token: 1<<48 - 1}
	reply = &Header{
		SourceEpoch: 1 << 20, OrderNum: 1 << 27, FirstOrderNum: 1 << 26, Stable: 1<<27 - 100, RequiredSet: 3,
		LeaseRemainingUs: 900_000,
		SourceOrderInfo:  []orderstate.Announcement{testSeal().Close(run(7, 1000, typicalEntries(16, 4)...))},
	}
)

// full returns a header with every field set.
func full() *Header {
	envelope := orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: 2, Count: 3}
	return &Header{
		Session: 1, SeqNum: 2, SourceEpoch: 3, DestEpoch: 4, HeldUpTo: 5, Outstanding: 1, OrderNum: 6, FirstOrderNum: 7,
		Stable: 8, RequiredSet: 9, LeaseRemainingUs: 10,
		Level: pb.Level_LEVEL_STABLE, RejectReason: pb.RejectReason_REJECT_REASON_ANSWERED, Code: uint8(codes.DataLoss),
		Token: 11, Relay: true, After: 1, Moved: true, Retryable: true, Granted: true,
		HasQuorum: true, NoShed: true, WaitMs: 17, ReadNumber: 18, Connection: 19, LoggedKiB: 20, ReceiveLimitBits: 22,
		StreamFields: &StreamFields{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_END, Stream: 12, Number: 13,
			Accepted: 14, Received: 15, Tick: 16, WindowCost: 20, BodyFollows: true, ServedEpoch: 21,
			Resumption: pb.Resumption_RESUMPTION_FOLLOW, ReceiveLimit: 23, OmittedSize: 24},
		DestOrderInfo: []orderstate.Announcement{{Envelope: envelope},
			{Envelope: orderstate.Envelope{Epoch: 9, EpochFirst: 9, First: math.MaxUint64, Count: 1}}},
		SourceOrderInfo: []orderstate.Announcement{{Envelope: envelope, Sealed: []byte("sealed")}},
	}
}

func TestHeaderEncodingMatchesProtobuf(t *testing.T) {
	t.Parallel()
	v := reflect.ValueOf(full()).Elem()
	for i := range v.NumField() {
		if v.Type().Field(i).IsExported() && v.Field(i).IsZero() {
			t.Errorf("full() does not set %s", v.Type().Field(i).Name)
		}
	}
	const most = math.MaxUint64
	for _, h := range []*Header{
		{}, request, reply, full(),
		{Session: most, SeqNum: most, SourceEpoch: most, DestEpoch: most, HeldUpTo: most, Outstanding: most,
			OrderNum: most, FirstOrderNum: most, Stable: most, RequiredSet: most, LeaseRemainingUs: clampLeaseUs(most),
			Token: most},
		{Level: -1, RejectReason: math.MaxInt32, Code: math.MaxUint8},
	} {
		b := h.AppendTo([]byte("before"))[len("before"):]
		if len(b) != h.Size() {
			t.Errorf("%+v encodes to %d bytes, but Size = %d", h, len(b), h.Size())
		}
		p := new(pb.Header)
		if err := proto.Unmarshal(b, p); err != nil || !proto.Equal(p, asProto(h)) {
			t.Errorf("the protobuf library reads %+v as %v, %v", h, p, err)
		}
		again := newStreamHeader()
		if err := again.Parse([]byte(marshal(t, asProto(h)))); err != nil || !same(again, h) {
			t.Errorf("round trip of %+v = %+v, %v", h, again, err)
		}
	}
}

// A request's fixed fields take at most 57 bytes before base64, for values below 2^49.
func TestRequestHeaderSize(t *testing.T) {
	t.Parallel()
	const most = 1<<49 - 1
	if n := (&Header{Session: most, SeqNum: most, SourceEpoch: most, DestEpoch: most, HeldUpTo: most, Outstanding: most,
		Token: most}).Size(); n > 57 {
		t.Errorf("Size = %d, want at most 57", n)
	}
	if n := base64.RawStdEncoding.EncodedLen(request.Size()); n > 40 {
		t.Errorf("typical header has %d bytes in base64, want at most 40", n)
	}
}

func TestFromMetadataValidatesHeader(t *testing.T) {
	t.Parallel()
	value := full().MetadataValue()
	padding := func(n int) string { // a header of exactly n bytes
		h := full()
		for size := n - 200; size < n; size++ {
			h.SourceOrderInfo[0].Sealed = make([]byte, size)
			if h.Size() == n {
				return h.MetadataValue()
			}
		}
		t.Fatalf("no header has %d bytes", n)
		return ""
	}
	h := newStreamHeader()
	if err := h.FromMetadata([]string{padding(maxHeaderRead)}); err != nil || h.Session != 1 {
		t.Errorf("header of the maximum size: %v", err)
	}
	for name, tt := range map[string]struct {
		values  []string
		wantErr string
	}{
		"none":           {nil, "got 0 values for understudy-bin, want 1"},
		"two":            {[]string{value, value}, "got 2 values for understudy-bin, want 1"},
		"oversized":      {[]string{padding(maxHeaderRead + 1)}, "header of 8193 bytes exceeds the limit of 8192"},
		"garbage":        {[]string{"\xff"}, "malformed header"},
		"bad length":     {[]string{"\x3a\xff\xff\xff\xff\x0f"}, "malformed header"},
		"no number":      {[]string{"\x08"}, "malformed header"},
		"a long number":  {[]string{"\x08" + strings.Repeat("\xff", 11)}, "malformed header"},
		"field 0":        {[]string{"\x00\x00"}, "malformed header"},
		"a group":        {[]string{strings.Repeat("\x0b", 8000)}, "malformed header"},
		"a run's length": {[]string{marshal(t, &pb.Header{}) + "\x3a\x02\x2a\x09"}, "malformed header"},
		"an empty run":   {[]string{"\x3a\x00"}, "has a zero field"},
		"a wrong type":   {[]string{"\x0a\x01\x00"}, ""},
		"fixed64 field":  {[]string{"\x09\x01\x00\x00\x00\x00\x00\x00\x00"}, ""},
		"unknown field":  {[]string{"\xf8\x07\x01"}, ""},
	} {
		err := h.FromMetadata(tt.values)
		if tt.wantErr == "" {
			if err != nil || h.Session != 0 {
				t.Errorf("%s: got %v, %v; want the unknown field ignored", name, h, err)
			}
		} else if err == nil || !strings.Contains(err.Error(), tt.wantErr) {
			t.Errorf("%s: got %v, want %q", name, err, tt.wantErr)
		}
	}
}

func TestHeaderPrefixRoundTrip(t *testing.T) {
	t.Parallel()
	for _, message := range []string{"", "x", headerTag, string(full().Prefix()) + "again"} {
		h := newStreamHeader()
		rest, carried, err := h.FromMessage(append(full().Prefix(), message...))
		if err != nil || !carried || !same(h, full()) || string(rest) != message {
			t.Errorf("FromMessage = %+v, %q, %v; want the original header and payload", h, rest, err)
		}
	}
	for _, message := range []string{"", "x", headerTag[1:], headerTag[:4]} {
		if rest, carried, err := new(Header).FromMessage([]byte(message)); carried || string(rest) != message ||
			err != nil {
			t.Errorf("got %q, %v for %q, want it unchanged", rest, err, message)
		}
	}
	if rest, carried, err := new(Header).FromMessage([]byte(headerTag + "\x00rest")); err != nil || !carried ||
		string(rest) != "rest" {
		t.Errorf("empty header: got %q, %v; want the payload", rest, err)
	}
	for _, message := range []string{headerTag, headerTag + "\x01", headerTag +
		"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x7f"} {
		if rest, carried, err := new(Header).FromMessage([]byte(message)); err == nil || carried || rest != nil {
			t.Errorf("got %q for %q, want an error", rest, message)
		}
	}
	// Other decoders treat the prefix as an unknown field.
	p := new(pb.MessageID)
	if err := proto.Unmarshal(append(full().Prefix(), "\x08\x07"...), p); err != nil || p.Session != 7 {
		t.Errorf("Unmarshal with a header prefix = %v, %v; want session 7", p, err)
	}
}

func TestCheckRequest(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		h       *Header
		wantErr string
	}{
		"good": {&Header{Session: 1, SeqNum: 1, Outstanding: 1}, ""},
		"the largest": {&Header{Session: math.MaxUint64, SeqNum: math.MaxUint64, Outstanding: math.MaxUint64,
			Level: pb.Level_LEVEL_STABLE}, ""},
		"read-only":         {&Header{Session: 1}, ""},
		"nothing":           {&Header{}, "needs a session"},
		"no session":        {&Header{SeqNum: 1, Outstanding: 1}, "needs a session"},
		"no seqNum":         {&Header{Session: 1, Outstanding: 1}, "seqNum 0 cannot have 1 outstanding"},
		"none outstanding":  {&Header{Session: 1, SeqNum: 1}, "seqNum 1 cannot have 0 outstanding"},
		"excess pending":    {&Header{Session: 1, SeqNum: 1, Outstanding: 2}, "seqNum 1 cannot have 2 outstanding"},
		"an unknown level":  {&Header{Session: 1, SeqNum: 1, Outstanding: 1, Level: 4}, "unknown level 4"},
		"a level below 0":   {&Header{Session: 1, SeqNum: 1, Outstanding: 1, Level: -1}, "unknown level -1"},
		"the lowest level":  {&Header{Session: 1, SeqNum: 1, Outstanding: 1, Level: math.MinInt32}, "unknown level"},
		"the highest level": {&Header{Session: 1, SeqNum: 1, Outstanding: 1, Level: math.MaxInt32}, "unknown level"},
	} {
		err := CheckRequest(tt.h)
		if (err == nil) != (tt.wantErr == "") || err != nil && !strings.Contains(err.Error(), tt.wantErr) {
			t.Errorf("%s: got %v, want %q", name, err, tt.wantErr)
		}
	}
	id, mark := (&Header{Session: 3, SeqNum: 10, Outstanding: 4}).Request()
	if id != (orderstate.MessageID{Session: 3, SeqNum: 10}) || mark != 6 {
		t.Errorf("Request = %v, %d; want 3/10, 6", id, mark)
	}
}

func TestEpochStartsRoundTrip(t *testing.T) {
	t.Parallel()
	for _, want := range [][]orderstate.Start{{}, {{Epoch: 1, First: 1}},
		{{Epoch: 3, First: 1}, {Epoch: math.MaxUint64, First: math.MaxUint64}, {}}} {
		if got := StartsFromProto(StartsToProto(want)); !slices.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}

// FuzzParseHeader checks that Parse agrees with the protobuf library, that headers round-trip, and
// that a valid request is above its own low-water mark.
func FuzzParseHeader(f *testing.F) {
	corpus.Add(f)
	for _, h := range []*Header{{}, request, reply, full(), {SourceEpoch: 3, OrderNum: 9, RejectReason: 1, Level: -5}} {
		f.Add(h.MetadataValue(), false)
		f.Add(marshal(f, asProto(h)), true)
	}
	f.Add("\x3a\xff\xff\xff\xff\x0f", false)
	f.Add(marshal(f, &pb.Header{LoggedKib: math.MaxUint16 + 1}), false) // must saturate, and not wrap to 0
	f.Fuzz(func(t *testing.T, value string, inMessage bool) {
		h := newStreamHeader() // Parse must overwrite existing values
		h.Session = 77
		h.SourceOrderInfo = make([]orderstate.Announcement, 3)
		h.Number = 7
		var err error
		if inMessage {
			message := protowire.AppendString(protowire.AppendTag(nil, protowire.MaxValidNumber, protowire.BytesType),
				value)
			var rest []byte
			if rest, _, err = h.FromMessage(append(message, "rest"...)); err == nil && string(rest) != "rest" {
				t.Fatalf("payload = %q, want rest", rest)
			}
		} else {
			err = h.FromMetadata([]string{value})
		}
		if err == nil && len(value) > maxHeaderRead {
			t.Fatalf("accepted an oversized header of %d bytes", len(value))
		}
		p := new(pb.Header)
		known := proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal([]byte(value), p)
		p.LeaseRemainingUs, p.Code = uint64(clampLeaseUs(p.LeaseRemainingUs)), uint32(StatusCode(p.Code))
		p.ReceiveLimitBits = min(p.ReceiveLimitBits, maxLimitBits)
		p.LoggedKib = min(p.LoggedKib, math.MaxUint16)
		p.After = uint64(Distance(p.After))
		if err != nil {
			_, dest := RunsFromProto(p.DestOrderInfo)
			_, source := RunsFromProto(p.SourceOrderInfo)
			if known == nil && dest == nil && source == nil && len(value) <= maxHeaderRead {
				t.Fatalf("Parse failed with %v, but the protobuf library decodes %v", err, p)
			}
			return
		}
		if known != nil || !proto.Equal(p, asProto(h)) {
			t.Fatalf("%+v; the protobuf library reads %v, %v", h, p, known)
		}
		b := h.AppendTo(nil)
		again := newStreamHeader()
		if err := again.Parse(b); len(b) != h.Size() || err != nil || !bytes.Equal(again.AppendTo(nil), b) {
			t.Fatalf("round trip of %+v = %+v, %v", h, again, err)
		}
		if CheckRequest(h) == nil {
			// Both are 0 for a read-only call.
			if id, mark := h.Request(); id.Session == 0 || id.SeqNum <= mark && (id.SeqNum != 0 || mark != 0) {
				t.Fatalf("accepted message %v with low-water mark %d", id, mark)
			}
		}
	})
}

func BenchmarkHeader(b *testing.B) {
	for name, h := range map[string]*Header{"request": request, "reply": reply} {
		b.Run(name+"/write", func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				h.Prefix()
			}
		})
		b.Run(name+"/read", func(b *testing.B) {
			message := h.Prefix()
			b.ReportAllocs()
			h := newStreamHeader()
			for b.Loop() {
				if _, _, err := h.FromMessage(message); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

// Prefix returns h encoded as a message prefix.
func (h *Header) Prefix() []byte {
	size := h.Size()
	return h.AppendTo(appendPrefix(make([]byte, 0, len(headerTag)+protowire.SizeBytes(size)), size))
}

func runsToProto(as []orderstate.Announcement, envelope bool) []*pb.Run {
	if len(as) == 0 {
		return nil
	}
	rs := make([]*pb.Run, len(as))
	for i, a := range as {
		rs[i] = RunToProto(a, envelope)
	}
	return rs
}

// understudy.Level states from which size a write's reply waits for the backups.
func TestRepliesNearTheDefaultLimitMayExceedIt(t *testing.T) {
	t.Parallel()
	var h Header
	for size, want := range map[int]bool{3584 << 10: false, 3640 << 10: false, 3641 << 10: true} {
		if got := h.MayExceedReplyLimit(size); got != want {
			t.Errorf("MayExceedReplyLimit(%d KiB) = %t, want %t", size>>10, got, want)
		}
	}
}

func TestHeaderNeverOverstatesTheReceiveLimit(t *testing.T) {
	t.Parallel()
	for _, limit := range []int{-1, 0, 1, 1<<16 - 1, 1 << 16, DefaultReceiveLimit, DefaultReceiveLimit + 1, 1 << 30} {
		var h Header
		h.SetReplyLimit(limit)
		if !h.MayExceedReplyLimit(limit + 1) {
			t.Errorf("a reply of %d bytes seems to fit the limit %d", limit+1, limit)
		}
		if limit > 1 && h.MayExceedReplyLimit(limit/4) {
			t.Errorf("a reply of %d bytes seems to exceed the limit %d", limit/4, limit)
		}
	}
}
