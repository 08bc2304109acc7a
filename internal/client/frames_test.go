package client

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestFramesAreDroppedWhenNoLongerNeeded(t *testing.T) {
	t.Parallel()
	const none = 0
	for _, tt := range []struct {
		name string
		do   func(f *frames, r []*retained) // r has seqNums 1 to 4, all in flight
		want string
	}{
		{"in flight", func(f *frames, r []*retained) { f.sweep(99) }, "[1 2 3 4] 0"},
		{"accepted, not stable", func(f *frames, r []*retained) { f.end(r[0], endAccepted, 10, 9) }, "[1 2 3 4] 1"},
		{"accepted, stable already", func(f *frames, r []*retained) { f.end(r[0], endAccepted, 10, 10) }, "[2 3 4] 1"},
		{"accepted, stable later", func(f *frames, r []*retained) {
			f.end(r[0], endAccepted, 10, 9)
			f.sweep(10)
		}, "[2 3 4] 1"},
		{"accepted out of order", func(f *frames, r []*retained) {
			f.end(r[2], endAccepted, 12, 9)
			f.end(r[1], endAccepted, 11, 9)
			f.sweep(11)
		}, "[1 3 4] 0"},
		{"rejected", func(f *frames, r []*retained) { f.end(r[1], endRejected, none, 0) }, "[1 3 4] 0"},
		{"accepted without an orderNum", func(f *frames, r []*retained) {
			f.end(r[0], endAccepted, none, 0)
		}, "[2 3 4] 1"},
		{"abandoned", func(f *frames, r []*retained) { f.end(r[0], endAbandoned, none, 99) }, "[1 2 3 4] 1"},
		{"abandoned, not settled", func(f *frames, r []*retained) {
			f.end(r[1], endAbandoned, none, 0)
			f.dropAbandoned(func(q uint64) bool { return q != 2 })
		}, "[1 2 3 4] 0"},
		{"abandoned, settled", func(f *frames, r []*retained) {
			f.end(r[1], endAbandoned, none, 0)
			f.dropAbandoned(func(uint64) bool { return true })
		}, "[1 3 4] 0"},
		{"abandoned, covered by an accepted request", func(f *frames, r []*retained) {
			f.end(r[0], endAbandoned, none, 0)
			f.end(f.add(new(pb.Frame), newUnaryCall(nil)), endAccepted, 20, 19) // carries low-water mark 1
		}, "[1 2 3 4 5] 1"},
		{"abandoned, covered by a stable request", func(f *frames, r []*retained) {
			f.end(r[0], endAbandoned, none, 0)
			f.end(r[1], endAbandoned, none, 0)
			f.end(r[2], endAccepted, 19, 18) // carries low-water mark 0
			later := f.add(new(pb.Frame), newUnaryCall(nil))
			if later.frame.SeqNum != 5 || later.frame.Outstanding != 2 {
				t.Errorf("frame = %v, want seqNum 5 with 2 outstanding", later.frame)
			}
			f.end(later, endAccepted, 20, 20)
		}, "[4] 3"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFrames()
			var r []*retained
			for range 4 {
				r = append(r, f.add(new(pb.Frame), newUnaryCall(nil)))
			}
			tt.do(&f, r)
			var left []uint64
			for _, r := range f.from(0) {
				if r.frame != nil {
					left = append(left, r.frame.SeqNum)
				}
			}
			if got := fmt.Sprint(left, " ", f.lowWater); got != tt.want {
				t.Errorf("retained seqNums and low-water mark = %s, want %s", got, tt.want)
			}
			if f.bytes != len(left)*frameOverhead {
				t.Errorf("got %d bytes, want the overhead of %d frames", f.bytes, len(left))
			}
		})
	}
}

func TestFrameAccountingUnderRandomOperations(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(1, 2))
	f := newFrames()
	inFlight := map[*retained]bool{}
	var order, stable orderstate.OrderNum
	for range 20_000 {
		switch n := rng.IntN(10); {
		case n < 4 && f.fits(10):
			inFlight[f.add(&pb.Frame{Message: make([]byte, 10)}, newUnaryCall(nil))] = true
		case n < 8:
			for r := range inFlight {
				order++
				f.end(r, callOutcome(rng.IntN(3)), order, stable)
				delete(inFlight, r)
				break
			}
		default:
			stable += orderstate.OrderNum(rng.IntN(int(order-stable) + 1))
			f.sweep(stable)
		}
		bytes := 0
		seen := 0
		for i, r := range f.list {
			if r.call != nil {
				seen++
				if f.base+uint64(i) <= f.lowWater {
					t.Fatalf("seqNum %d is in flight, but the low-water mark is %d", f.base+uint64(i), f.lowWater)
				}
				if r.frame == nil {
					t.Fatalf("seqNum %d was dropped while in flight", f.base+uint64(i))
				}
			}
			if r.frame != nil {
				bytes += r.size()
				if r.frame.SeqNum != f.base+uint64(i) || r.frame.Outstanding > r.frame.SeqNum ||
					r.frame.Outstanding == 0 {
					t.Fatalf("inconsistent frame %v at seqNum %d", r.frame, f.base+uint64(i))
				}
			}
		}
		if bytes != f.bytes || seen != len(inFlight) || len(f.list) > 0 && f.list[0].frame == nil {
			t.Fatalf("got %d bytes, want %d; got %d in flight, want %d", f.bytes, bytes, seen, len(inFlight))
		}
	}
}

// A completion is reported either explicitly or by the next request's low-water mark.
func TestCompletedCallsAreReportedOnce(t *testing.T) {
	f := newFrames()
	var r []*retained
	for range 12 {
		r = append(r, f.add(&pb.Frame{}, newUnaryCall(nil)))
	}
	end := func(q int, bytes int) {
		r[q-1].replyBytes = bytes
		f.end(r[q-1], endAccepted, orderstate.OrderNum(q), 0)
	}
	wantUnreported := func(when string, want int) {
		t.Helper()
		if f.unreported != want {
			t.Errorf("%s: %d bytes unreported, want %d", when, f.unreported, want)
		}
	}
	end(1, 10)
	end(2, 20)
	end(4, 40)
	wantUnreported("after three calls ended", 70)
	f.add(&pb.Frame{}, newUnaryCall(nil))
	wantUnreported("after a request covered two of them", 40)
	end(11, 110)
	end(5, 50)
	if e := f.takeCompleted(); e.UpTo != 2 || !slices.Equal(e.Above, []byte{0b110, 0b1}) {
		t.Errorf("report = %v, want up to 2, and 4, 5, 11", e)
	}
	wantUnreported("after a report", 0)
	end(3, 30)
	wantUnreported("after another call ended", 30)
	if e := f.takeCompleted(); e.UpTo != 5 || !slices.Equal(e.Above, []byte{0b100000}) {
		t.Errorf("report = %v, want up to 5, and 11", e)
	}
	f.add(&pb.Frame{}, newUnaryCall(nil))
	wantUnreported("after a request covered reported calls", 0)
}

// The buffer limits both the number and the size of frames, but always accepts a single request.
func TestFramesAreBounded(t *testing.T) {
	t.Parallel()
	f := newFrames()
	if !f.fits(wire.MaxMessage) {
		t.Error("empty buffer rejects a request of the maximum size")
	}
	for range maxOutstanding {
		if !f.fits(1) {
			t.Fatal("buffer is full below maxOutstanding")
		}
		f.add(new(pb.Frame), newUnaryCall(nil))
	}
	if f.fits(1) {
		t.Error("buffer accepts more than maxOutstanding frames")
	}
	f = newFrames()
	big := f.add(&pb.Frame{Message: make([]byte, maxRetained/2)}, newUnaryCall(nil))
	if f.fits(maxRetained / 2) {
		t.Error("buffer accepts more than maxRetained bytes")
	}
	f.end(big, endRejected, 0, 0)
	if !f.fits(maxRetained / 2) {
		t.Error("buffer is still full after its only frame was dropped")
	}
}

func newUnaryCall(s *session) *call { return &call{Request: new(Request), session: s} }
