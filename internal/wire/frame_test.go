package wire

import (
	"bytes"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// pattern returns n non-periodic bytes, so that a misplaced chunk is detected.
func pattern(n int) []byte {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(i ^ i>>8 ^ i>>16)
	}
	return b
}

func goodFrame(n int) *pb.Frame {
	return &pb.Frame{Group: 9, Session: 1, SeqNum: 7, Outstanding: 3, Method: "/m", Message: pattern(n),
		Level: pb.Level_LEVEL_STABLE, TimeoutUs: 4, Relay: true, After: 1, ReadId: 2, NoShed: true, Connection: 5,
		OrderNum: 6}
}

func TestChunkedFrameRoundTrip(t *testing.T) {
	t.Parallel()
	fields := (&pb.Frame{}).ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() { // goodFrame must set any new field
		if f := fields.Get(i); f.Name() != "remaining_bytes" && !goodFrame(1).ProtoReflect().Has(f) {
			t.Errorf("goodFrame does not set %s", f.Name())
		}
	}
	for _, n := range []int{0, 1, ChunkSize - 1, ChunkSize, ChunkSize + 1, 2 * ChunkSize, 2*ChunkSize + 1, 5<<20 + 3} {
		f := goodFrame(n)
		want := proto.Clone(f)
		chunks := Chunks(f)
		if most := max(1, (n+ChunkSize-1)/ChunkSize); len(chunks) != most {
			t.Errorf("%d bytes: got %d chunks, want %d", n, len(chunks), most)
		}
		var a Assembler
		for round := range 2 { // the assembler is reusable
			for i, c := range chunks {
				if len(c.GetMessage()) > ChunkSize {
					t.Errorf("%d bytes: chunk %d has size %d, want at most ChunkSize", n, i, len(c.GetMessage()))
				}
				if i > 0 {
					c.ProtoReflect().Range(func(f protoreflect.FieldDescriptor, _ protoreflect.Value) bool {
						if f.Name() != "message" && f.Name() != "remaining_bytes" {
							t.Errorf("chunk %d has unexpected field %s", i, f.Name())
						}
						return true
					})
				}
				got, err := a.Add(proto.Clone(c).(*pb.Frame))
				switch {
				case err != nil:
					t.Fatalf("%d bytes, round %d, chunk %d: %v", n, round, i, err)
				case i < len(chunks)-1 && got != nil:
					t.Fatalf("%d bytes: frame completed early, at chunk %d of %d", n, i, len(chunks))
				case i == len(chunks)-1 && !proto.Equal(got, want):
					t.Errorf("frame of %d bytes differs after reassembly (%d bytes)", n, len(got.GetMessage()))
				}
			}
		}
		if !proto.Equal(f, want) {
			t.Errorf("%d bytes: Chunks modified its argument", n)
		}
	}
}

func TestMarshalPartsDoesNotCopyLargeMessages(t *testing.T) {
	rest := &pb.AttachRequest{
		Hello: &pb.Hello{Nonce: pattern(16)}, DestOrderInfo: []*pb.Run{{Epoch: 3, Sealed: pattern(40)}},
		AcknowledgedEpoch: 4, OrderRequest: &pb.OrderRequest{Epoch: 5, HeldUpTo: 6},
		Completed: &pb.CompletedCalls{UpTo: 7, Above: pattern(3)}, KnownEpoch: 8, Ping: true, Tick: 9,
		OpenStreams: &pb.OpenStreams{UpTo: 10, Open: []uint64{11}}, CallEpoch: 12, HeldUpTo: 13,
		Cancelled: []uint64{14}, Metadata: []*pb.CallMetadata{{CallId: 15}}, Witness: 16,
		DeadlockProbes: []*pb.DeadlockProbe{{}}, UnreachablePrimary: 17, Discarded: []uint64{18}, Receiving: true,
		Credentials: []*pb.Credentials{{}},
	}
	if fields := rest.ProtoReflect().Descriptor().Fields().Len(); fields != 20 {
		t.Errorf("AttachRequest has %d fields, want 20; update this test", fields)
	}
	if fields := new(pb.Frame).ProtoReflect().Descriptor().Fields().Len(); fields != 15 {
		t.Errorf("Frame has %d fields, want 15; update withoutMessage", fields)
	}
	more := goodFrame(minZeroCopy)
	more.RemainingBytes = 8
	for _, sizes := range [][]int{nil, {0}, {minZeroCopy - 1, 10}, {minZeroCopy},
		{100, 2 * minZeroCopy, 0, minZeroCopy, 5}, {ChunkSize}} {
		req := proto.CloneOf(rest)
		var large [][]byte
		for _, n := range sizes {
			req.Frames = append(req.Frames, goodFrame(n))
			if n >= minZeroCopy {
				large = append(large, req.Frames[len(req.Frames)-1].Message)
			}
		}
		for _, req := range []*pb.AttachRequest{req, {Frames: req.Frames},
			{Frames: append([]*pb.Frame{more}, req.Frames...)}} {
			large := large
			if len(req.Frames) > 0 && req.Frames[0] == more {
				large = append([][]byte{more.Message}, large...)
			}
			encoded, err := marshalParts(req)
			if err != nil {
				t.Fatal(err)
			}
			if len(large) == 0 {
				if encoded != nil {
					t.Errorf("%v: got %d parts, want none without a large message", sizes, len(encoded))
				}
				continue
			}
			var got pb.AttachRequest
			if err := proto.Unmarshal(bytes.Join(encoded, nil), &got); err != nil || !proto.Equal(&got, req) {
				t.Errorf("%v: the parts do not decode to the request: %v", sizes, err)
			}
			for _, message := range large {
				if !slices.ContainsFunc(encoded, func(p []byte) bool {
					return &p[0] == &message[0] && len(p) == len(message)
				}) {
					t.Errorf("%v: a message of %d bytes was copied", sizes, len(message))
				}
			}
		}
	}
}

func TestAssemblerRejectsMalformedChunks(t *testing.T) {
	t.Parallel()
	change := func(c func(*pb.Frame)) *pb.Frame {
		f := goodFrame(10)
		c(f)
		return f
	}
	chunk := func(n int, more uint32) *pb.Frame { return &pb.Frame{Message: pattern(n), RemainingBytes: more} }
	begin := change(func(f *pb.Frame) { f.RemainingBytes = 20 })
	for name, tt := range map[string]struct {
		chunks  []*pb.Frame
		wantErr string
	}{
		"nil": {[]*pb.Frame{nil}, "needs a session and a seqNum"},
		"no session": {[]*pb.Frame{change(func(f *pb.Frame) {
			f.Session = 0
		})}, "needs a session and a seqNum"},
		"no seqNum": {[]*pb.Frame{change(func(f *pb.Frame) {
			f.SeqNum = 0
		})}, "needs a session and a seqNum"},
		"none outstanding": {[]*pb.Frame{change(func(f *pb.Frame) {
			f.Outstanding = 0
		})}, "cannot have 0 outstanding"},
		"negative low-water mark": {[]*pb.Frame{change(func(f *pb.Frame) {
			f.Outstanding = 8
		})}, "cannot have 8 outstanding"},
		"no method": {[]*pb.Frame{change(func(f *pb.Frame) { f.Method = "" })}, "without a method"},
		"a long method": {[]*pb.Frame{change(func(f *pb.Frame) {
			f.Method = strings.Repeat("m", MaxMethod+1)
		})}, "method name of 1025 bytes"},
		"too large": {[]*pb.Frame{change(func(f *pb.Frame) {
			f.RemainingBytes = MaxMessage - 9
		})}, "frame of 67108865 bytes exceeds the limit of 67108864"},
		"4 GiB": {[]*pb.Frame{change(func(f *pb.Frame) {
			f.RemainingBytes = math.MaxUint32
		})}, "frame of 4294967305 bytes"},
		"another frame begins":       {[]*pb.Frame{begin, goodFrame(20)}, "does not continue"},
		"a session in a later chunk": {[]*pb.Frame{begin, {Session: 1, Message: pattern(20)}}, "does not continue"},
		"a method in a later chunk":  {[]*pb.Frame{begin, {Method: "/m", Message: pattern(20)}}, "does not continue"},
		"empty chunk":                {[]*pb.Frame{begin, chunk(0, 20)}, "does not continue"},
		"nil in the middle":          {[]*pb.Frame{begin, nil}, "does not continue"},
		"too few":                    {[]*pb.Frame{begin, chunk(10, 9)}, "does not continue"},
		"too many":                   {[]*pb.Frame{begin, chunk(10, 11)}, "does not continue"},
		"more than was declared":     {[]*pb.Frame{begin, chunk(21, 0)}, "does not continue"},
		"a sum that wraps around":    {[]*pb.Frame{begin, chunk(21, math.MaxUint32)}, "does not continue"},
		"chunk after the last":       {[]*pb.Frame{begin, chunk(20, 0), chunk(1, 0)}, "needs a session"},
	} {
		var a Assembler
		for i, c := range tt.chunks {
			f, err := a.Add(proto.Clone(c).(*pb.Frame))
			if i < len(tt.chunks)-1 {
				if err != nil {
					t.Fatalf("%s: chunk %d: %v", name, i, err)
				}
			} else if err == nil || !strings.Contains(err.Error(), tt.wantErr) || f != nil {
				t.Errorf("%s: got %v, %v, want %q", name, f, err, tt.wantErr)
			}
		}
	}
	var a Assembler
	if f, err := a.Add(change(func(f *pb.Frame) {
		f.Method = strings.Repeat("m", MaxMethod)
		f.RemainingBytes = MaxMessage - 10
	})); f != nil || err != nil {
		t.Errorf("Add at the size limits = %v, %v; want nil, nil", f, err)
	}
	if n := cap(a.partial.Message); n > 1<<10 {
		t.Errorf("allocated %d bytes for data that has not arrived", n)
	}
	id, mark := FrameMessage(goodFrame(0))
	if id != (orderstate.MessageID{Session: 1, SeqNum: 7}) || mark != 4 {
		t.Errorf("FrameMessage = %v, %d; want 1/7, 4", id, mark)
	}
}

func TestAssemblerSkipsDroppedFrame(t *testing.T) {
	t.Parallel()
	var a Assembler
	add := func(f *pb.Frame, want *pb.Frame) {
		t.Helper()
		if got, err := a.Add(f); err != nil || !proto.Equal(got, want) {
			t.Fatalf("got %v, %v, want %v", got, err, want)
		}
	}
	begin := func() *pb.Frame {
		f := goodFrame(10)
		f.RemainingBytes = 20
		return f
	}
	a.Drop() // no-op without a partial frame
	add(begin(), nil)
	if a.Buffered() < 10 {
		t.Errorf("Buffered = %d, want at least 10", a.Buffered())
	}
	a.Drop()
	add(&pb.Frame{Message: pattern(15), RemainingBytes: 5}, nil)
	if a.Buffered() != 0 {
		t.Errorf("Buffered = %d after Drop, want 0", a.Buffered())
	}
	add(&pb.Frame{Message: pattern(5)}, nil)
	add(goodFrame(3), goodFrame(3))
	add(begin(), nil)
	whole := goodFrame(10)
	whole.Message = append(whole.Message, pattern(20)...)
	add(&pb.Frame{Message: pattern(20)}, whole)

	add(begin(), nil)
	a.Drop()
	if _, err := a.Add(&pb.Frame{Message: pattern(15), RemainingBytes: 6}); err == nil {
		t.Error("Add accepted an invalid continuation of a dropped frame")
	}
}

// FuzzAssembler checks that arbitrary chunks yield an error or their concatenation, in bounded
// memory. Each chunk uses 7 input bytes: length (2), remaining bytes (4) and other fields (1).
func FuzzAssembler(f *testing.F) {
	f.Add([]byte{1, 0, 0, 0, 0, 0, 1})
	f.Add([]byte{10, 0, 20, 0, 0, 0, 1, 20, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 1})
	f.Add([]byte{10, 0, 30, 0, 0, 0, 1, 20, 0, 10, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0, 0})
	f.Add([]byte{10, 0, 0xff, 0xff, 0xff, 0xff, 1})
	f.Add([]byte{0, 4, 0, 0x84, 0, 0, 1, 0, 4, 0, 0x80, 0, 0, 0}) // grows by maxGrowth
	f.Fuzz(func(t *testing.T, data []byte) {
		var a Assembler
		var sent []byte
		for len(data) >= 7 {
			n := int(data[0]) | int(data[1])<<8
			more := uint32(data[2]) | uint32(data[3])<<8 | uint32(data[4])<<16 | uint32(data[5])<<24
			what := data[6]
			data = data[7:]
			c := &pb.Frame{Message: pattern(n), RemainingBytes: more}
			if what&1 != 0 {
				c.Session = 1
				c.SeqNum = 7
				c.Outstanding = uint64(what >> 1)
				c.Method = "/m"
			}
			fresh := a.partial == nil
			if fresh {
				sent = nil
			}
			got, err := a.Add(c)
			if err != nil {
				if got != nil {
					t.Fatalf("Add returned both an error and frame %v", got)
				}
				return // the stream ends
			}
			sent = append(sent, pattern(n)...)
			if got != nil && (more != 0 || !bytes.Equal(got.GetMessage(), sent) || got.GetSession() != 1 ||
				got.GetRemainingBytes() != 0) {
				t.Fatalf("reassembled frame %v does not match the %d bytes sent", got, len(sent))
			}
			if got == nil && (more == 0 || cap(a.partial.Message) > maxGrowth*len(sent) ||
				uint64(len(sent))+uint64(more) > MaxMessage) {
				t.Fatalf("invalid partial frame: %d bytes, capacity %d, %d remaining", len(sent),
					cap(a.partial.Message), more)
			}
		}
	})
}

func TestRunFromProtoChecksBounds(t *testing.T) {
	t.Parallel()
	good := &pb.Run{Epoch: 1, EpochFirst: 2, First: 3, Count: 4, Sealed: []byte("sealed")}
	for name, tt := range map[string]struct {
		run     *pb.Run
		wantErr string
	}{
		"good":          {good, ""},
		"longest":       {&pb.Run{Epoch: 1, EpochFirst: 1, First: 1, Count: MaxRun}, ""},
		"maximum first": {&pb.Run{Epoch: 1, EpochFirst: 1, First: math.MaxUint64, Count: 1}, ""},
		"nil":           {nil, "has a zero field"},
		"no epoch":      {&pb.Run{EpochFirst: 2, First: 3, Count: 4}, "has a zero field"},
		"no start":      {&pb.Run{Epoch: 1, First: 3, Count: 4}, "has a zero field"},
		"no first":      {&pb.Run{Epoch: 1, EpochFirst: 2, Count: 4}, "has a zero field"},
		"no count":      {&pb.Run{Epoch: 1, EpochFirst: 2, First: 3}, "has a zero field"},
		"too long":      {&pb.Run{Epoch: 1, EpochFirst: 2, First: 3, Count: MaxRun + 1}, "more than 65536 entries"},
		"far too long": {&pb.Run{Epoch: 1, EpochFirst: 2, First: 3, Count: math.MaxUint32},
			"more than 65536 entries"},
		"overflow": {&pb.Run{Epoch: 1, EpochFirst: 2, First: math.MaxUint64, Count: 2}, "overflows"},
		"long overflow": {&pb.Run{Epoch: 1, EpochFirst: 2, First: math.MaxUint64 - MaxRun + 2, Count: MaxRun},
			"overflows"},
	} {
		a, err := RunFromProto(tt.run)
		if tt.wantErr != "" {
			if err == nil || !strings.Contains(err.Error(), tt.wantErr) {
				t.Errorf("%s: got %v, want %q", name, err, tt.wantErr)
			}
			if as, err := RunsFromProto([]*pb.Run{good, tt.run}); err == nil || as != nil {
				t.Errorf("%s after a valid run: got %v, %v; want an error", name, as, err)
			}
			continue
		}
		if err != nil || !proto.Equal(RunToProto(a, false), tt.run) {
			t.Errorf("%s: RunFromProto = %v, %v; want a lossless conversion", name, a, err)
		}
		if e := RunToProto(a, true); e.GetSealed() != nil || e.GetCount() != tt.run.GetCount() {
			t.Errorf("%s: envelope = %v, want the same count and no entries", name, e)
		}
	}
	if as, err := RunsFromProto(nil); as != nil || err != nil || runsToProto(nil, false) != nil {
		t.Errorf("RunsFromProto(nil) = %v, %v; want nil, nil", as, err)
	}
	as, err := RunsFromProto([]*pb.Run{good, good})
	if err != nil || len(runsToProto(as, true)) != 2 ||
		!slices.Equal(Envelopes(as), []orderstate.Envelope{as[0].Envelope, as[0].Envelope}) {
		t.Errorf("RunsFromProto = %v, %v; want two runs", as, err)
	}
}

// FuzzRunFromProto checks that every accepted run is within bounds and round-trips.
func FuzzRunFromProto(f *testing.F) {
	for _, r := range []*pb.Run{{}, {Epoch: 1, EpochFirst: 2, First: 3, Count: 4, Sealed: []byte("sealed")},
		{Epoch: 1, EpochFirst: 1, First: math.MaxUint64, Count: math.MaxUint32}} {
		b, err := proto.Marshal(r)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		r := new(pb.Run)
		if proto.Unmarshal(b, r) != nil {
			return
		}
		a, err := RunFromProto(r)
		if err != nil {
			return
		}
		if a.Epoch == 0 || a.EpochFirst == 0 || a.First == 0 || a.Count < 1 || a.Count > MaxRun || a.Last() < a.First ||
			fmt.Sprint(a.Envelope) == "" {
			t.Fatalf("accepted invalid envelope %v", a.Envelope)
		}
		again, err := RunFromProto(RunToProto(a, false))
		if err != nil || again.Envelope != a.Envelope || !bytes.Equal(again.Sealed, a.Sealed) {
			t.Fatalf("round trip of %v = %v, %v", a, again, err)
		}
		if _, err := testSeal().Open(a); err == nil {
			t.Fatalf("Open accepted unsealed run %v", a)
		}
	})
}
