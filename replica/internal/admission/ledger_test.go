package admission

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/internal/budget"
)

// A stream that Reclaim has ended frees its memory only when its goroutines next run. The test
// chooses that moment at random, while the other streams of a burst grow.
func TestOpenStreamsAreBoundedWhileEndedOnesFreeTheirMemory(t *testing.T) {
	const streams = 400
	const send = limit / 64
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		l := NewLedger(budget.New(limit))
		a := l.AccountOf("noisy", 0, nil)
		open := 0 // the bytes of the streams that have not been ended
		l.OnGrowth = func() { l.Reclaim() }
		var exits []*Holding
		for range streams {
			var h *Holding
			h = a.Open(func() bool {
				open -= send
				exits = append(exits, h)
				return true
			})
			open += send
			h.Add(send)
			if open > limit {
				t.Fatalf("seed %d: the open streams hold %d bytes, and the limit is %d", seed, open, limit)
			}
			if random.IntN(30) == 0 {
				for _, exit := range exits {
					exit.Close()
					exit.Add(-send)
				}
				exits = nil
			}
		}
	}
}

// testStream is a holding that counts its aborts, and frees nothing by itself.
type testStream struct {
	*Holding
	aborts int
}

func openStream(a *Account, bytes int) *testStream {
	s := new(testStream)
	s.Holding = a.Open(func() bool {
		s.aborts++
		return true
	})
	s.Add(bytes)
	return s
}

func wantAborts(t *testing.T, streams []*testStream, want ...int) {
	t.Helper()
	var got []int
	for _, s := range streams {
		got = append(got, s.aborts)
	}
	if !slices.Equal(got, want) {
		t.Errorf("the streams were aborted %v times, want %v", got, want)
	}
}

func newNoisyAccount() (*Ledger, *Account) {
	l := NewLedger(budget.New(limit))
	return l, l.AccountOf("noisy", 0, nil)
}

// openExitingStream opens a stream that frees its memory while Reclaim is running.
func openExitingStream(a *Account, bytes int) {
	var h *Holding
	h = a.Open(func() bool {
		h.Close()
		return true
	})
	h.Keep(bytes)
}

func TestReclaimStopsOnceTheUserIsWithinItsShare(t *testing.T) {
	l, a := newNoisyAccount()
	older := openStream(a, limit/2)
	openExitingStream(a, limit/2)
	l.Reclaim()
	wantAborts(t, []*testStream{older}, 0)
}

func TestNextUserDoesNotPayForMemoryThatWasFreedDuringReclaim(t *testing.T) {
	l, noisy := newNoisyAccount()
	ada := openStream(l.AccountOf("ada", 0, nil), limit/3)
	openExitingStream(noisy, limit)
	l.Reclaim()
	wantAborts(t, []*testStream{ada}, 0)
}

func TestOrderOfAborts(t *testing.T) {
	for name, tt := range map[string]struct {
		percent []int // of the limit; the share is 57
		blocked []int // in this order
		want    []int
	}{
		"newest":                       {[]int{27, 27, 27}, nil, []int{0, 0, 1}},
		"largest":                      {[]int{27, 28, 27}, nil, []int{0, 1, 0}},
		"blocked":                      {[]int{27, 28, 27}, []int{0}, []int{1, 0, 0}},
		"blocked longest":              {[]int{28, 27, 28}, []int{1, 2, 0}, []int{0, 1, 0}},
		"blocked, then largest":        {[]int{1, 50, 40}, []int{0}, []int{1, 1, 0}},
		"largest blocked":              {[]int{2, 100}, []int{0, 1}, []int{0, 1}},
		"two largest blocked":          {[]int{2, 60, 2, 60}, []int{0, 1, 2, 3}, []int{0, 1, 0, 1}},
		"one large, not several small": {[]int{12, 12, 12, 12, 40}, []int{0, 1, 2, 3, 4}, []int{0, 0, 0, 0, 1}},
		"room for one of two":          {[]int{30, 30, 60}, []int{0, 1, 2}, []int{1, 0, 1}},
	} {
		t.Run(name, func(t *testing.T) {
			l, a := newNoisyAccount()
			a.RegisterSession(func() int {
				t.Error("a session was expired for the memory of streams")
				return 0
			})
			var streams []*testStream
			for _, percent := range tt.percent {
				s := openStream(a, limit/100*percent)
				s.Block() // a wait that has ended does not count
				s.Unblock()
				streams = append(streams, s)
			}
			for _, i := range tt.blocked {
				streams[i].Block()
			}

			for range 3 {
				l.Reclaim()
			}
			wantAborts(t, streams, tt.want...)
		})
	}
}

// Abandoned streams just fit the share, and a client that reads blocks for a moment on each large
// message. Its first stream looks like a large unread one, so that may end.
func TestReaderThatReconnectsOutlivesAbandonedStreams(t *testing.T) {
	for _, percent := range []int{25, 50} {
		l, a := newNoisyAccount()
		for range 8 {
			openStream(a, limit/100*7).Block()
		}

		for attempt := range 10 {
			reader := openStream(a, 0)
			reader.Keep(limit / 100 * percent)
			reader.Block()
			l.Reclaim()
			reader.Close()
			if attempt > 0 && reader.aborts > 0 {
				t.Fatalf("with a message of %d %%, the reader has lost its stream %d", percent, attempt+1)
			}
		}
	}
}

func TestStreamThatIsReadCostsOnlyItsSizeAgain(t *testing.T) {
	l, a := newNoisyAccount()
	small := openStream(a, limit/100*10)
	small.Block()
	for range 3 {
		large := openStream(a, 0)
		large.Keep(limit / 100 * 70)
		large.Block()
		l.Reclaim()
		large.Close()
		wantAborts(t, []*testStream{small, large}, 0, 1)

		small.Unblock()
		small.Block()
	}
}

func TestSendThatOutlastsItsStreamAbortsNoOther(t *testing.T) {
	l, a := newNoisyAccount()
	streams := []*testStream{openStream(a, limit/2), openStream(a, limit/2)}
	streams[0].Close()
	l.Reclaim()
	wantAborts(t, streams, 0, 0)
}

// The outputs of an aborted ordered stream stay until its client has fetched them.
func TestSessionExpiresIfAnAbortFreesNothing(t *testing.T) {
	l, a := newNoisyAccount()
	expired := false
	a.RegisterSession(func() int {
		expired = true
		return Overhead
	})
	aborts := 0
	h := a.OpenOrdered(func() bool {
		aborts++
		return aborts == 1 // afterwards its handler has returned
	})
	h.Block()
	h.Add(limit)
	healthy := openStream(a, Overhead)

	for period := range markPeriods + 1 {
		l.Reclaim()
		if expired != (period == markPeriods) {
			t.Fatalf("expired = %v in period %d", expired, period)
		}
		l.BeginPeriod()
	}
	wantAborts(t, []*testStream{healthy}, 0)
}

func TestGrowthOfAnOrderedStreamOnlySignals(t *testing.T) {
	l, a := newNoisyAccount()
	l.OnGrowth = func() { t.Error("reclaimed under the executor's locks") }
	a.OpenOrdered(func() bool { return true }).Add(limit)
	if len(l.ReclaimDue()) == 0 {
		t.Error("no reclaim is due")
	}
}

// A backup can end the ordered stream of a stock client only through the client's RPC.
func TestHoldingsOfOneCallCountTogether(t *testing.T) {
	l, a := newNoisyAccount()
	var rpcs []*testStream
	for call := range uint64(4) {
		id := StreamID{Session: 1, Call: call}
		handler := a.OpenOrdered(func() bool { return false })
		handler.Identify(id)
		handler.Block()
		handler.Add(limit / 4)
		rpc := openStream(a, Overhead)
		rpc.Identify(id)
		rpcs = append(rpcs, rpc)
	}

	l.Reclaim()
	l.Reclaim()
	wantAborts(t, rpcs, 1, 1, 0, 0)
}

func TestChargesFollowTheirHolding(t *testing.T) {
	l, principal := newNoisyAccount()
	session := l.AccountOf("", 1, nil)
	rpc := openStream(session, 1)
	if rpc.Admit(2) != nil || rpc.AdmitInput(4) != nil {
		t.Fatal("an empty ledger has refused a stream")
	}

	rpc.MoveTo(principal)
	if session.Bytes() != 0 || principal.Bytes() != 7 {
		t.Errorf("the session holds %d bytes and the principal %d, want 0 and 7", session.Bytes(), principal.Bytes())
	}

	rpc.Close()
	rpc.FreeInputs()
	rpc.Keep(8)
	rpc.Add(-1)
	if used, negative := l.Memory.Used(), l.Memory.TakeNegative(); used != 0 || negative != "" {
		t.Errorf("%d bytes remain, and the negative account is %q", used, negative)
	}

	openStream(principal, 1)
	openStream(principal, -1)
	if negative := l.Memory.TakeNegative(); negative != "streams" {
		t.Errorf("after a double free the negative account is %q", negative)
	}
}

func TestOnlyOneLargeWaitingMessageIsExempt(t *testing.T) {
	_, a := newNoisyAccount()
	const small, large = limit / 8, limit/8 + 1
	for range 2 {
		var frees []func()
		for _, bytes := range []int{small, large, large} {
			frees = append(frees, openStream(a, 0).AddWaiting(bytes))
		}
		if got := a.Bytes(); got != small+large {
			t.Errorf("the messages were charged %d bytes, want %d", got, small+large)
		}

		for _, free := range frees {
			free()
		}
	}
}

func TestCallsBesideAFullShareAbortNoStream(t *testing.T) {
	l, a := newNoisyAccount()
	share := a.Usage().Share()
	s := openStream(a, share)
	if a.AdmitOpen(Overhead) == nil {
		t.Error("a stream was admitted to the room for calls")
	}

	fill(a, Overhead)
	if got := a.Calls.Bytes(); got != share/4 {
		t.Errorf("the calls hold %d bytes, want %d", got, share/4)
	}
	l.Reclaim()
	wantAborts(t, []*testStream{s}, 0)
}
