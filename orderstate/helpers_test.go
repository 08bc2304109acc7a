package orderstate

import (
	"fmt"
	"testing"
)

// message returns a request with a deterministic digest.
func message(s Session, q, mark SeqNum) Message {
	return Message{MessageID: MessageID{s, q}, AnsweredUpTo: mark, Digest: digest(fmt.Sprint("message ", s, q, mark)),
		Size: int(q)}
}

func opening(n Session, nonce byte) Message {
	return Message{MessageID: MessageID{n, 0}, Nonce: Nonce{nonce}, Digest: digest(fmt.Sprint("opening ", nonce))}
}

// digest is FNV-1a.
func digest(s string) uint64 {
	h := uint64(14695981039346656037)
	for i := range len(s) {
		h = (h ^ uint64(s[i])) * 1099511628211
	}
	return h
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// mustChange is like must for methods that return (Changes, error).
func mustChange(t testing.TB) func(Changes, error) Changes {
	return func(m Changes, err error) Changes {
		t.Helper()
		must(t, err)
		return m
	}
}

func newHistory(t testing.TB) *History {
	t.Helper()
	h, err := NewHistory(0, 0, nil, nil)
	must(t, err)
	return h
}

// newPrimary returns the primary of epoch 1, with one session per nonce, numbered from 1.
func newPrimary(t testing.TB, members []Replica, nonces ...byte) *Primary {
	t.Helper()
	p, err := NewPrimary(newHistory(t), 1, 0, members, 32)
	must(t, err)
	for _, n := range nonces {
		p.Open(Nonce{n}, opening(0, n).Digest, nil, 1)
	}
	return p
}

// newBackup returns an empty backup of epoch 1.
func newBackup(t testing.TB) *Backup {
	t.Helper()
	b, err := NewBackup(newHistory(t), 1, 1)
	must(t, err)
	return b
}

// order orders a fresh message.
func order(t testing.TB, p *Primary, m Message) OrderNum {
	t.Helper()
	o, v, _ := p.Order(m, 1)
	if v != Fresh {
		t.Fatalf("Order(%v) = %v, want fresh", m.MessageID, v)
	}
	return o.OrderNum
}

// feed replicates the entries after k and their messages from p to b.
func feed(t testing.TB, b *Backup, p *Primary, k OrderNum) {
	t.Helper()
	mustChange(t)(b.Receive(p.run(k, p.Last(), nil)))
	for i := 0; i < 3; i++ {
		for _, id := range b.Missing(100) {
			if m, ok := p.h.Lookup(id); ok {
				b.AddMessage(m)
			}
		}
	}
}

// runs groups entries into consecutive runs of one epoch each.
func runs(known []Ordered, h *History) []Run {
	var rs []Run
	for _, o := range known {
		last := len(rs) - 1
		if last < 0 || rs[last].Epoch != o.Epoch || rs[last].Last()+1 != o.OrderNum {
			first, ok := h.StartOf(o.Epoch)
			if !ok {
				panic(fmt.Sprintf("entry %v: the start of epoch %d is missing from %v", o, o.Epoch,
					h.Starts()))
			}
			rs = append(rs, Run{Envelope: Envelope{Epoch: o.Epoch, EpochFirst: first, First: o.OrderNum}})
			last++
		}
		rs[last].Count++
		rs[last].Entries = append(rs[last].Entries, o.OrderInfo)
	}
	return rs
}
