package orderstate

import (
	"encoding/binary"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
)

// fuzzInput derives values from bytes, favoring small numbers and overflow boundaries.
type fuzzInput struct{ data []byte }

func (in *fuzzInput) byte() int {
	if len(in.data) == 0 {
		return 0
	}
	b := in.data[0]
	in.data = in.data[1:]
	return int(b)
}

func (in *fuzzInput) number() uint64 {
	b := in.byte()
	switch {
	case b < 200:
		return uint64(b % 12)
	case b < 220:
		return math.MaxUint64 - uint64(b%4)
	case b < 230:
		return 1<<63 - 2 + uint64(b%5)
	case b < 240:
		return 1<<32 - 1 + uint64(b%3)
	}
	var raw [8]byte
	n := copy(raw[:], in.data)
	in.data = in.data[n:]
	return binary.LittleEndian.Uint64(raw[:])
}

// rarely is true one time in n.
func (in *fuzzInput) rarely(n int) bool { return in.byte()%n == n-1 }

// session usually returns an open session, and sometimes an arbitrary one.
func (in *fuzzInput) session(b *Backup) Session {
	open := b.h.Sessions()
	if len(open) == 0 || in.rarely(6) {
		return Session(in.number())
	}
	return open[in.byte()%len(open)]
}

func (in *fuzzInput) digest() uint64 {
	if in.rarely(12) {
		return 1
	}
	return 0
}

func (in *fuzzInput) message(b *Backup) Message {
	m := Message{MessageID: MessageID{in.session(b), SeqNum(1 + in.byte()%8)}, Digest: in.digest(),
		Nonce: Nonce{byte(in.byte())}, Size: in.byte()}
	if in.rarely(3) {
		m.AnsweredUpTo = SeqNum(in.byte() % 8)
	}
	if in.rarely(8) {
		m.SeqNum, m.AnsweredUpTo = SeqNum(in.number()), SeqNum(in.number())
	}
	if in.rarely(6) { // a message that opens a session
		m.Session = Session(b.Last()) + 1 + Session(in.byte()%4)
		m.SeqNum = 0
	}
	return m
}

func (in *fuzzInput) run(b *Backup, epoch Epoch) Run {
	r := Run{Envelope: Envelope{Epoch: epoch, EpochFirst: 1, First: b.Last() + 1 + OrderNum(in.byte()%3)}}
	if first, ok := b.h.epochs.first(epoch); ok {
		r.EpochFirst = first
	}
	if in.rarely(8) {
		r.Epoch, r.EpochFirst, r.First = Epoch(in.number()), OrderNum(in.number()), OrderNum(in.number())
	}
	for i := range in.byte() % 5 {
		o := OrderInfo{OrderNum: r.First + OrderNum(i), Session: in.session(b), SeqNum: SeqNum(1 + in.byte()%8),
			Digest: in.digest(), First: 1}
		switch in.byte() % 10 {
		case 0, 1, 2:
			o.Kind, o.Session, o.SeqNum = Open, Session(o.OrderNum), 0
		case 3:
			o.Kind = Expire
			o.SeqNum = 0
		case 4:
			o.Kind, o.SeqNum, o.Time, o.First = Kind(in.byte()%8), SeqNum(in.number()), int64(in.byte()%3),
				Epoch(in.number())
		case 5:
			o.Kind = Abort
		case 6:
			o.Kind = Barrier
			o.Session = 0
			o.SeqNum = 0
		}
		r.Entries = append(r.Entries, o)
	}
	r.Count = len(r.Entries)
	if in.rarely(30) {
		r.Count = int(in.number())
	}
	return r
}

type backupRole interface {
	Receive(Run) (Changes, error)
	Start(Epoch, OrderNum, []Start) (Changes, error)
	AppendTo([]byte) []byte
	Valid() error
}

// FuzzBackup checks that arbitrary input never makes a Backup or Takeover panic, violate an
// invariant, or store more than it received.
func FuzzBackup(f *testing.F) {
	random := rand.New(rand.NewPCG(5, 6))
	for range 8 {
		data := make([]byte, 300)
		for i := range data {
			data[i] = byte(random.Uint32())
		}
		f.Add(data)
	}
	f.Fuzz(func(t *testing.T, data []byte) { fuzzBackup(t, data[:min(len(data), 1500)]) })
}

func TestBackupInvariantsHoldForRandomInput(t *testing.T) {
	for seed := range uint64(600) {
		random := rand.New(rand.NewPCG(seed, 2))
		data := make([]byte, random.IntN(700))
		for i := range data {
			data[i] = byte(random.Uint32())
		}
		fuzzBackup(t, data)
	}
}

func fuzzBackup(t *testing.T, data []byte) {
	in := &fuzzInput{data}
	history, err := NewHistory(OrderNum(in.byte()%3), 0, []Start{{1, 1}},
		[]SessionState{{Session: Session(in.byte() % 2)}})
	if err != nil {
		return
	}
	b, err := NewBackup(history, 1, 1)
	must(t, err)
	var taken *Takeover
	role := func() backupRole {
		if taken != nil {
			return taken
		}
		return b
	}
	messages := 0
	entries := 0
	executed := b.executed
	for len(in.data) > 0 {
		state := role().AppendTo(nil)
		copied := clone(role())
		before := b.Last()
		wasStarted := b.Started()
		missing := len(b.Missing(1)) > 0
		stable := b.Stable()
		var changes Changes
		message := func(m Message) {
			_, more := b.AddMessage(m)
			changes = changes.Merge(more)
			messages++
		}
		switch in.byte() % 16 {
		case 0, 1, 2, 3:
			message(in.message(b))
		case 4, 5, 6, 7:
			r := in.run(b, b.Epoch())
			entries += len(r.Entries)
			changes, _ = role().Receive(r)
		case 8:
			for _, id := range b.Missing(in.byte()) { // supply the missing messages
				m := in.message(b)
				m.MessageID = id
				message(m)
			}
		case 9:
			changes = b.LearnStable(Epoch(in.number()), OrderNum(in.number()))
			changes = changes.Merge(b.LearnStable(b.Epoch(), OrderNum(in.number())))
		case 10:
			if o, m, ok := b.Next(); ok {
				executed++
				if o.OrderNum != executed || o.Kind.HasMessage() && m.MessageID != o.Message() {
					t.Fatalf("Next = %v, %v; want entry %d and its message", o, m, executed)
				}
			}
			b.Compact(OrderNum(in.number()))
		case 11:
			if in.rarely(3) {
				_, _ = b.Prepare(Epoch(in.number()))
			}
		case 12:
			first := b.Last() + 1
			if in.rarely(4) {
				first = OrderNum(in.number())
			}
			var earlier []Start
			if in.rarely(4) {
				earlier = []Start{{Epoch(in.number()), OrderNum(in.number())}}
			}
			changes, _ = role().Start(b.Epoch(), first, earlier)
		case 13:
			if taken == nil && in.byte()%4 == 0 {
				taken, _ = b.BeginTakeover(b.Epoch()+Epoch(in.byte()%3), []Replica{"S2"}[:in.byte()%2],
					in.byte()%2 == 0)
			}
		case 14:
			if taken != nil {
				r := in.run(b, b.Epoch()-1)
				entries += len(r.Entries)
				_ = taken.MergePeer(slices.Clone(b.h.epochs.starts), []Run{r})
				if in.rarely(4) {
					_ = taken.MergePeer([]Start{{Epoch(in.number()), OrderNum(in.number())}}, nil)
				}
				_ = taken.MergeSession([]Run{in.run(b, b.Epoch()-1)})
				entries += 5
				taken.Missing(in.byte())
			}
		case 15:
			if taken != nil && in.byte()%4 == 0 {
				taken.FinishPeer("S2")
				for _, n := range b.h.Sessions() {
					taken.FinishSession(n)
				}
				p, _, err := taken.Complete(32)
				if diverged := (*DivergedError)(nil); errors.As(err, &diverged) {
					return // a diverged takeover must not be used again
				}
				if err == nil {
					if err := p.Valid(); err != nil {
						t.Fatal(err)
					}
					return
				}
			}
		}
		if !wasStarted && !b.Started() && b.Last() != before {
			t.Fatalf("log grew from %d to %d before the epoch started", before, b.Last())
		}
		if changes.Appended != int(b.Last()-before) || changes.Stable != (b.Stable() > stable) ||
			taken == nil && !missing && !changes.Missing && len(b.Missing(1)) > 0 {
			t.Fatalf("last %d to %d, stable %d to %d, missing %v: wrong changes %+v", before, b.Last(), stable,
				b.Stable(), b.Missing(1), changes)
		}
		if err := role().Valid(); err != nil {
			t.Fatal(err)
		}
		early := 0
		for _, qs := range b.early {
			early += len(qs)
		}
		if b.h.MessageCount() > messages || len(b.pendingDestOrder)+b.h.order.len() > entries || early > messages ||
			len(b.h.epochs.starts) > 2*len(data) {
			t.Fatalf("backup stores more than it received: %d/%d messages, %d/%d entries, %d early, %d starts",
				b.h.MessageCount(), messages,
				len(b.pendingDestOrder)+b.h.order.len(), entries, early, len(b.h.epochs.starts))
		}
		if once, again := role().AppendTo(nil), role().AppendTo(nil); string(once) != string(again) {
			t.Fatal("encoding is not deterministic")
		}
		if string(copied.AppendTo(nil)) != string(state) {
			t.Fatal("clone shares state with the original")
		}
	}
}
