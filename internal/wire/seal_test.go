package wire

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
)

func testSeal() *Seal { return NewSeal([]byte("a secret of thirty-two bytes....")) }

// run returns a run of epoch e, numbering its entries from first.
func run(e orderstate.Epoch, first orderstate.OrderNum, entries ...orderstate.OrderInfo) orderstate.Run {
	for i := range entries {
		entries[i].OrderNum = first + orderstate.OrderNum(i)
	}
	return orderstate.Run{Envelope: orderstate.Envelope{Epoch: e, EpochFirst: 1, First: first, Count: len(entries)},
		Entries: entries}
}

func equal(a, b orderstate.Run) bool {
	return a.Envelope == b.Envelope && slices.Equal(a.Entries, b.Entries)
}

// typicalEntries returns n entries with consecutive seqNums per session and closely spaced times.
func typicalEntries(n, sessions int) []orderstate.OrderInfo {
	rng := rand.New(rand.NewPCG(1, 2))
	next := make([]orderstate.SeqNum, sessions)
	time := int64(1_700_000_000_000_000)
	entries := make([]orderstate.OrderInfo, n)
	for i := range entries {
		s := rng.IntN(sessions)
		next[s]++
		time += int64(rng.IntN(100))
		entries[i] = orderstate.OrderInfo{Session: orderstate.Session(1 + s), SeqNum: 1000 + next[s], First: 7,
			Time: time, Digest: rng.Uint64() >> 16}
	}
	return entries
}

const digestMax = 1<<48 - 1

func TestSealRoundTrip(t *testing.T) {
	t.Parallel()
	open := func(s orderstate.Session) orderstate.OrderInfo {
		return orderstate.OrderInfo{Kind: orderstate.Open, Session: s, First: 7, Time: 5, Digest: 1}
	}
	most := orderstate.OrderInfo{Kind: orderstate.Command, Session: math.MaxUint64, SeqNum: math.MaxUint64,
		First: math.MaxUint64, Time: math.MaxInt64, Quota: math.MaxUint8, TimeoutMs: math.MaxUint32, Digest: digestMax}
	least := orderstate.OrderInfo{Time: math.MinInt64}
	for name, r := range map[string]orderstate.Run{
		"nothing":                run(7, 1),
		"one":                    run(7, 1, typicalEntries(1, 1)...),
		"one session":            run(7, 100, typicalEntries(100, 1)...),
		"full session table":     run(7, 100, typicalEntries(1000, tableSize)...),
		"session table overflow": run(7, 100, typicalEntries(1000, tableSize+1)...),
		"twice the table":        run(7, 100, typicalEntries(1000, 2*tableSize)...),
		"a session each":         run(7, 100, typicalEntries(3000, 2000)...),
		"openings and requests": run(7, 3, open(3), open(4),
			orderstate.OrderInfo{Session: 3, SeqNum: 1, First: 7, Time: 6, Digest: 2}, open(6),
			orderstate.OrderInfo{Session: 6, SeqNum: 1, First: 7, Time: 6, Digest: 2}),
		"expiry": run(7, 3, open(3),
			orderstate.OrderInfo{Kind: orderstate.Expire, Session: 3, First: 7, Time: 6},
			orderstate.OrderInfo{Kind: orderstate.Expire, Session: 2, First: 7, Time: 6}),
		"control entries": run(7, 3, open(3),
			orderstate.OrderInfo{Kind: orderstate.Abort, Session: 3, SeqNum: 1, First: 7, Time: 6},
			orderstate.OrderInfo{Kind: orderstate.Barrier, First: 7, Time: 6},
			orderstate.OrderInfo{Kind: orderstate.Command, SeqNum: 1, First: 7, Time: 6, Digest: 2},
			orderstate.OrderInfo{Kind: orderstate.Abort, SeqNum: 2, First: 6, Time: 7}),
		"entries from older epochs": run(7, 3,
			orderstate.OrderInfo{Session: 1, SeqNum: 9, First: 6, Time: 6, Digest: 2},
			orderstate.OrderInfo{Session: 1, SeqNum: 10, First: 7, Time: 6, Digest: 2},
			orderstate.OrderInfo{Session: 1, SeqNum: 11, First: 3, Time: 6}),
		"maximum values":       run(math.MaxUint64, math.MaxUint64, most),
		"alternating extremes": run(math.MaxUint64, 1, most, least, most, least),
		"decreasing seqNums": run(7, 1, orderstate.OrderInfo{Session: 1, SeqNum: 5},
			orderstate.OrderInfo{Session: 1, SeqNum: 4}, orderstate.OrderInfo{Session: 1, SeqNum: 4}),
		"repeated seqNum 1": run(7, 1,
			slices.Repeat([]orderstate.OrderInfo{{Session: 1, SeqNum: 1}, {Session: 2, SeqNum: 1}}, 2)...),
		"maximum length": run(7, 1, typicalEntries(MaxRun, 5)...),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := testSeal().Close(r)
			if a.Envelope != r.Envelope {
				t.Errorf("the announcement's envelope is %v, want %v", a.Envelope, r.Envelope)
			}
			got, err := testSeal().Open(a)
			if err != nil || !equal(got, r) {
				t.Errorf("got %v, want %v; %v", got, r, err)
			}
		})
	}
}

// TestPackedBytes pins the wire encoding of every entry kind.
func TestPackedBytes(t *testing.T) {
	t.Parallel()
	r := run(7, 3)
	for k := orderstate.Request; k <= orderstate.Resume; k++ {
		r.Entries = append(r.Entries, orderstate.OrderInfo{Kind: k, Session: 3, SeqNum: 1 + orderstate.SeqNum(k)/2,
			First: 7 - orderstate.Epoch(k)%2, Time: 10, Digest: 1})
	}
	want := "18" + "03" + "14" + "000000000001" + // request, the first of a session
		"05" + "00" + "01" + "06" + "00" + "000000000001" + // open, from the epoch before
		"1e" + "00" + "00" + "000000000001" + // expire
		"07" + "01" + "00" + "02" + "06" + "00" + "000000000001" + // abort
		"1f" + "02" + "00" + "00" + "000000000001" + // barrier
		"07" + "03" + "00" + "03" + "06" + "00" + "000000000001" + // effect result
		"1f" + "04" + "00" + "00" + "000000000001" // resume
	if got := hex.EncodeToString(pack(nil, r)); got != want {
		t.Errorf("packed\n%s, want\n%s", got, want)
	}
}

// An entry of a busy session takes about 12 bytes.
func TestPackedEntrySize(t *testing.T) {
	t.Parallel()
	for _, sessions := range []int{1, 10, tableSize} {
		const n = 64
		a := testSeal().Close(run(7, 1000, typicalEntries(n, sessions)...))
		if got := len(a.Sealed); got > 13*n+10*sessions+macSize {
			t.Errorf("%d entries of %d sessions take %d bytes, want about 12 per entry", n, sessions, got)
		}
	}
}

func TestOpenRejectsForgedRuns(t *testing.T) {
	t.Parallel()
	s := testSeal()
	a := s.Close(run(7, 100, typicalEntries(20, 3)...))
	forged := func(what string, a orderstate.Announcement) {
		t.Helper()
		if r, err := s.Open(a); !errors.Is(err, ErrForged) || len(r.Entries) > 0 {
			t.Errorf("Open after tampering (%s) = %v, %v; want ErrForged", what, r, err)
		}
	}
	for i := range a.Sealed {
		for bit := range 8 {
			b := orderstate.Announcement{Envelope: a.Envelope, Sealed: slices.Clone(a.Sealed)}
			b.Sealed[i] ^= 1 << bit
			forged(fmt.Sprintf("bit %d of byte %d", bit, i), b)
		}
		forged(fmt.Sprintf("truncated at %d", i), orderstate.Announcement{Envelope: a.Envelope, Sealed: a.Sealed[:i]})
	}
	for what, change := range map[string]func(*orderstate.Envelope){
		"epoch": func(e *orderstate.Envelope) {
			e.Epoch++
		}, "its start": func(e *orderstate.Envelope) { e.EpochFirst++ },
		"first": func(e *orderstate.Envelope) { e.First-- }, "count": func(e *orderstate.Envelope) { e.Count-- },
		"count and first": func(e *orderstate.Envelope) {
			e.First++
			e.Count--
		}, "no envelope": func(e *orderstate.Envelope) { *e = orderstate.Envelope{} },
		"a count below 0": func(e *orderstate.Envelope) { e.Count = -1 },
	} {
		b := a
		change(&b.Envelope)
		forged(what, b)
	}
	forged("nothing", orderstate.Announcement{Envelope: a.Envelope})
	forged("trailing zero", orderstate.Announcement{Envelope: a.Envelope, Sealed: append(slices.Clone(a.Sealed), 0)})
	if _, err := NewSeal([]byte("another")).Open(a); !errors.Is(err, ErrForged) {
		t.Errorf("Open with another key = %v, want ErrForged", err)
	}
	secret := []byte("a secret of thirty-two bytes....")
	keyed := NewSeal(secret)
	secret[0]++
	if _, err := keyed.Open(a); err != nil {
		t.Errorf("NewSeal did not copy the secret: %v", err)
	}
}

// sealed appends a valid MAC to arbitrary bytes.
func sealed(s *Seal, e orderstate.Envelope, packed []byte) orderstate.Announcement {
	m := s.macs.Get().(*mac)
	defer s.macs.Put(m)
	return orderstate.Announcement{Envelope: e, Sealed: append(slices.Clone(packed), m.tag(e, packed)...)}
}

// A malformed run with a valid MAC is rejected without allocating for its declared size.
func TestOpenRejectsMalformedRuns(t *testing.T) {
	t.Parallel()
	s := testSeal()
	digest := []byte{1, 2, 3, 4, 5, 6}
	entry := func(b ...byte) []byte { return append(b, digest...) }
	good := entry(flagNext|flagFirst, 9, 0)
	for name, tt := range map[string]struct {
		count   int
		packed  []byte
		wantErr string
	}{
		"more entries than bytes":  {2, good, "cannot have 2 entries in 9 bytes"},
		"a count below 0":          {-1, good, "cannot have"},
		"a count beyond the bound": {MaxRun + 1, make([]byte, 10*(MaxRun+1)), "cannot have"},
		"the largest count":        {math.MaxInt, good, "cannot have"},
		"trailing bytes":           {1, append(slices.Clone(good), 0), "1 trailing bytes"},
		"bytes without entries":    {0, good, "9 trailing bytes"},
		"unknown session index":    {1, entry(flagKnown|flagNext|flagFirst, 0, 0), "refers to session index 0 of 0"},
		"huge session index": {1,
			entry(flagKnown|flagNext|flagFirst, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01, 0),
			"refers to session index"},
		"control kind 0": {1, entry(kindControl|flagNext|flagFirst, 0, 9, 0), "has an unknown kind"},
		"unknown control kind": {1, entry(kindControl|flagNext|flagFirst, 5, 9, 0),
			"upgrade to that version"},
		"control kind 255": {1, entry(kindControl|flagNext|flagFirst, 255, 9, 0), "has an unknown kind"},
		"missing control kind": {2, append(entry(flagNext|flagFirst, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
			0xff, 0x01, 0), flagNext|flagFirst|kindControl), "malformed at entry 1"},
		"unterminated varint": {1,
			entry(flagNext|flagFirst, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff),
			"malformed at entry 0"},
		"a varint over 64 bits": {1,
			entry(flagNext|flagFirst, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02, 0),
			"malformed at entry 0"},
		"truncated varint": {1, append([]byte{flagNext | flagFirst}, bytes.Repeat([]byte{0xff}, 9)...),
			"malformed at entry 0"},
		"truncated digest": {2, append(slices.Clone(good), flagNext|flagFirst, 9, 0, 1, 2, 3, 4),
			"malformed at entry 1"},
	} {
		e := orderstate.Envelope{Epoch: 7, EpochFirst: 1, First: 1, Count: tt.count}
		r, err := s.Open(sealed(s, e, tt.packed))
		if err == nil || !strings.Contains(err.Error(), tt.wantErr) || errors.Is(err, ErrForged) || len(r.Entries) > 0 {
			t.Errorf("%s: got %v, %v, want %q", name, r, err, tt.wantErr)
		}
	}
	if r, err := s.Open(sealed(s, orderstate.Envelope{Epoch: 7, EpochFirst: 1, First: 5, Count: 1},
		good)); err != nil ||
		!slices.Equal(r.Entries,
			[]orderstate.OrderInfo{{OrderNum: 5, Session: 9, SeqNum: 1, First: 7, Digest: 0x010203040506}}) {
		t.Errorf("valid run: got %v, %v", r, err)
	}
}

func TestDigestDependsOnEveryInput(t *testing.T) {
	t.Parallel()
	s := testSeal()
	id := orderstate.MessageID{Session: 1, SeqNum: 2}
	nonce := orderstate.Nonce([]byte("sixteen bytes..."))
	seen := map[uint64]string{}
	for what, d := range map[string]uint64{
		"a message":         s.Digest(id, 1, "/a/b", []byte("payload")),
		"another session":   s.Digest(orderstate.MessageID{Session: 2, SeqNum: 2}, 1, "/a/b", []byte("payload")),
		"another seqNum":    s.Digest(orderstate.MessageID{Session: 1, SeqNum: 3}, 1, "/a/b", []byte("payload")),
		"another mark":      s.Digest(id, 0, "/a/b", []byte("payload")),
		"another method":    s.Digest(id, 1, "/a/c", []byte("payload")),
		"another payload":   s.Digest(id, 1, "/a/b", []byte("payloae")),
		"another boundary":  s.Digest(id, 1, "/a/bp", []byte("ayload")),
		"no payload":        s.Digest(id, 1, "/a/b", nil),
		"another key":       NewSeal([]byte("another")).Digest(id, 1, "/a/b", []byte("payload")),
		"an opening":        s.DigestOpening(nonce),
		"its nonce as text": s.Digest(orderstate.MessageID{}, 0, "", nonce[:]),
		"another opening":   s.DigestOpening(orderstate.Nonce{}),
	} {
		if other, ok := seen[d]; ok || d > digestMax || d == 0 {
			t.Errorf("digest of %s is out of range or collides with %q: %x", what, other, d)
		}
		seen[d] = what
	}
	if a, b := s.Digest(id, 1, "/a/b", []byte("payload")), testSeal().Digest(id, 1, "/a/b", []byte("payload")); a != b {
		t.Errorf("Digest is not deterministic: %x and %x", a, b)
	}
}

func TestTokenDependsOnSessionNonceAndKey(t *testing.T) {
	t.Parallel()
	s := testSeal()
	nonce := orderstate.Nonce([]byte("sixteen bytes..."))
	seen := map[uint64]string{}
	for what, token := range map[string]uint64{
		"a session":       s.Token(1, nonce),
		"another session": s.Token(2, nonce),
		"the last one":    s.Token(math.MaxUint64, nonce),
		"another nonce":   s.Token(1, orderstate.Nonce{}),
		"another key":     NewSeal([]byte("another")).Token(1, nonce),
		"the opening":     s.DigestOpening(nonce),
		"a message":       s.Digest(orderstate.MessageID{Session: 1}, 0, "", nonce[:]),
	} {
		if other, ok := seen[token]; ok || token > digestMax || token == 0 {
			t.Errorf("token of %s is out of range or collides with %q: %x", what, other, token)
		}
		seen[token] = what
	}
	if a, b := s.Token(1, nonce), testSeal().Token(1, nonce); a != b {
		t.Errorf("Token is not deterministic: %x and %x", a, b)
	}
}

func TestSealIsSafeForConcurrentUse(t *testing.T) {
	t.Parallel()
	s := testSeal()
	want := s.Digest(orderstate.MessageID{Session: 1, SeqNum: 1}, 0, "/m", []byte("x"))
	var all sync.WaitGroup
	for i := range 8 {
		all.Go(func() {
			for k := range 50 {
				r := run(7, orderstate.OrderNum(1+k), typicalEntries(1+i*k, 1+i)...)
				if got, err := s.Open(s.Close(r)); err != nil || !equal(got, r) {
					t.Errorf("got %v, %v, want %v", got, err, r)
				}
				if got := s.Digest(orderstate.MessageID{Session: 1, SeqNum: 1}, 0, "/m", []byte("x")); got != want {
					t.Errorf("digest %x, want %x", got, want)
				}
			}
		})
	}
	all.Wait()
}

// FuzzSealOpen checks that every run round-trips and that a flipped bit is detected.
func FuzzSealOpen(f *testing.F) {
	f.Add(uint64(7), uint64(1), []byte{}, uint(0))
	f.Add(uint64(7), uint64(100), []byte("some entries of a run, a few sessions among them"), uint(77))
	f.Add(uint64(math.MaxUint64), uint64(math.MaxUint64-3), bytes.Repeat([]byte{0xff, 0, 1}, 50), uint(1<<20))
	f.Fuzz(func(t *testing.T, epoch, first uint64, data []byte, bit uint) {
		r := run(orderstate.Epoch(epoch), orderstate.OrderNum(first), entriesOf(data)...)
		s := testSeal()
		a := s.Close(r)
		if got, err := s.Open(a); err != nil || !equal(got, r) {
			t.Fatalf("got %v, %v, want %v", got, err, r)
		}
		a.Sealed[bit/8%uint(len(a.Sealed))] ^= 1 << (bit % 8)
		if r, err := s.Open(a); !errors.Is(err, ErrForged) || len(r.Entries) > 0 {
			t.Fatalf("Open with bit %d flipped = %v, %v; want ErrForged", bit, r, err)
		}
	})
}

// entriesOf derives entries of all kinds from data, with repeated sessions and irregular seqNums.
func entriesOf(data []byte) []orderstate.OrderInfo {
	var entries []orderstate.OrderInfo
	var last orderstate.OrderInfo
	for len(data) >= 4 && len(entries) < MaxRun {
		what := data[0]
		a := data[1]
		b := data[2]
		c := data[3]
		data = data[4:]
		o := orderstate.OrderInfo{
			Kind: orderstate.Kind(what % (3 + lastControl)), Session: orderstate.Session(a),
			SeqNum: orderstate.SeqNum(b),
			First:  orderstate.Epoch(c % 4), Time: last.Time + int64(c), Digest: uint64(a)<<40 | uint64(b),
		}
		if what&0x10 != 0 {
			o.Session = last.Session
			o.SeqNum = last.SeqNum + 1
		}
		if what&0x20 != 0 {
			o.Session |= 0xffffffffffffff00
		}
		if what&0x40 != 0 {
			o.SeqNum = o.SeqNum << 56
			o.Time = -last.Time
		}
		if what&0x80 != 0 {
			o.First = math.MaxUint64
			o.Time = math.MinInt64
			o.Digest = digestMax
		}
		entries = append(entries, o)
		last = o
	}
	return entries
}

// FuzzUnpack checks that arbitrary bytes with a valid MAC yield an error or a run that round-trips,
// and that allocation is proportional to the input.
func FuzzUnpack(f *testing.F) {
	s := testSeal()
	for _, r := range []orderstate.Run{run(7, 1), run(7, 100, typicalEntries(5, 2)...),
		run(7, 1, typicalEntries(100, 40)...)} {
		a := s.Close(r)
		f.Add(uint32(r.Count), a.Sealed[:len(a.Sealed)-macSize])
	}
	f.Add(uint32(math.MaxUint32), []byte{flagKnown, 0})
	f.Fuzz(func(t *testing.T, count uint32, packed []byte) {
		e := orderstate.Envelope{Epoch: 7, EpochFirst: 1, First: 5, Count: int(count)}
		r, err := s.Open(sealed(s, e, packed))
		if errors.Is(err, ErrForged) {
			t.Fatalf("valid MAC was rejected: %v", err)
		}
		if err != nil {
			if len(r.Entries) > 0 {
				t.Fatalf("Open returned both an error and %d entries", len(r.Entries))
			}
			return
		}
		if r.Envelope != e || len(r.Entries) != e.Count || cap(r.Entries)*minEntry > len(packed)+minEntry {
			t.Fatalf("Open of %d bytes: wrong count or capacity: %d entries, capacity %d",
				len(packed), len(r.Entries), cap(r.Entries))
		}
		again, err := s.Open(s.Close(r))
		if err != nil || !equal(again, r) {
			t.Fatalf("packed again: %v, %v, want %v", again, err, r)
		}
	})
}

func BenchmarkSealClose(b *testing.B) {
	for _, n := range []int{1, 16, 64} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			s := testSeal()
			r := run(7, 1000, typicalEntries(n, 4)...)
			b.ReportAllocs()
			for b.Loop() {
				s.Close(r)
			}
		})
	}
}

func BenchmarkSealOpen(b *testing.B) {
	for _, n := range []int{1, 16, 64} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			s := testSeal()
			a := s.Close(run(7, 1000, typicalEntries(n, 4)...))
			b.ReportAllocs()
			for b.Loop() {
				if _, err := s.Open(a); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

func BenchmarkDigest(b *testing.B) {
	for _, n := range []int{100, 64 << 10} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			s := testSeal()
			payload := make([]byte, n)
			b.SetBytes(int64(n))
			b.ReportAllocs()
			for b.Loop() {
				s.Digest(orderstate.MessageID{Session: 1 << 20, SeqNum: 1 << 30}, 1<<30-1,
					"/helloworld.Greeter/SayHello", payload)
			}
		})
	}
}

func TestMinAndMaxEntries(t *testing.T) {
	t.Parallel()
	const limit = 1000
	size := func(n int, entry func(i int) orderstate.OrderInfo) int {
		r := orderstate.Run{Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: 1, Count: n}}
		for i := range n {
			r.Entries = append(r.Entries, entry(i))
		}
		return len(testSeal().Close(r).Sealed)
	}
	largest := func(i int) orderstate.OrderInfo { // distinct sessions and maximal time deltas
		return orderstate.OrderInfo{Session: math.MaxUint64 - orderstate.Session(i), SeqNum: math.MaxUint64,
			First: math.MaxUint64, Time: math.MaxInt64 * int64(i%2*2-1), Quota: 1, TimeoutMs: math.MaxUint32}
	}
	if n := MinEntries(limit); n < limit/60 || size(n, largest) > limit {
		t.Errorf("MinEntries = %d is too low, or its %d bytes exceed the limit", n, size(n, largest))
	}
	smallest := func(i int) orderstate.OrderInfo {
		return orderstate.OrderInfo{SeqNum: orderstate.SeqNum(i + 1), First: 1}
	}
	if n := MaxEntries(limit); size(n+1, smallest) <= limit {
		t.Errorf("MaxEntries is too low: %d entries fit in %d bytes", n+1, size(n+1, smallest))
	}
}
