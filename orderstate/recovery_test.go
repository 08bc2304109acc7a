package orderstate

import (
	"errors"
	"slices"
	"testing"
)

// journaled returns a log with the opening of a session and one request.
func journaled(t *testing.T) (order []Ordered, messages []Message) {
	t.Helper()
	h, err := NewHistory(0, 0, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	p, err := NewPrimary(h, 1, 0, []Replica{"b"}, 0)
	if err != nil {
		t.Fatal(err)
	}
	p.Open(Nonce{1}, 7, nil, 1)
	p.Order(Message{MessageID: MessageID{1, 1}, Digest: 8}, 2)
	for _, o := range h.Above(0) {
		m, _ := h.Lookup(o.Message())
		messages = append(messages, m)
	}
	return slices.Clone(h.Above(0)), messages
}

func newRecovered(t *testing.T) *Backup {
	t.Helper()
	h, err := NewHistory(0, 0, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	b, err := RecoverBackup(h, 1, true)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func TestRecoveredBackupExecutesJournalAfterElection(t *testing.T) {
	t.Parallel()
	order, messages := journaled(t)
	b := newRecovered(t)
	for i := range order { // one record at a time
		if err := b.Replay([]Start{{1, 1}}, order[:i+1], messages[i:i+1]); err != nil {
			t.Fatal(err)
		}
	}
	if _, _, ok := b.Next(); ok || !slices.Equal(b.History().Above(0), order) {
		t.Errorf("Next ok = %v, log = %v; want false, %v", ok, b.History().Above(0), order)
	}
	if _, _, ok := b.Acknowledgement(); ok || b.Detached(1) {
		t.Error("recovered backup acknowledged or detached a session before Start")
	}
	if err := b.Valid(); err != nil {
		t.Error(err)
	}
	take, err := b.BeginTakeover(2, nil, false)
	if err != nil {
		t.Fatal(err)
	}
	p, tail, err := take.Complete(0)
	if err != nil || p.First() != 3 || p.ReadyToServe() || p.Stable() != 2 {
		t.Fatalf("First = %v, err = %v, ReadyToServe = %v; want 3, nil, false", p.First(), err, p.ReadyToServe())
	}
	if o, m, ok := tail.Next(); !ok || o.OrderNum != 1 || m.Nonce != (Nonce{1}) {
		t.Errorf("Next = %v, %v; want the Open entry", o, m)
	}
	p.SetDurable(2, 2)
	if !p.ReadyToServe() {
		t.Error("ReadyToServe = false after SetDurable")
	}
}

func TestReplayRejectsInconsistentJournal(t *testing.T) {
	t.Parallel()
	order, messages := journaled(t)
	other := slices.Clone(messages)
	other[1].Digest++
	for what, replay := range map[string]func(*Backup) error{
		"a gap":           func(b *Backup) error { return b.Replay(nil, order[1:], messages) },
		"no message":      func(b *Backup) error { return b.Replay(nil, order, messages[:1]) },
		"another message": func(b *Backup) error { return b.Replay(nil, order, other) },
	} {
		if err := replay(newRecovered(t)); err == nil {
			t.Errorf("Replay with %s succeeded, want an error", what)
		}
	}
	err := newRecovered(t).Replay([]Start{{1, 1}, {2, 2}}, order, messages)
	if !errors.As(err, new(*DivergedError)) {
		t.Errorf("Replay of a superseded entry = %v, want DivergedError", err)
	}
}

func TestAppendableRequestCanBeLogged(t *testing.T) {
	t.Parallel()
	for id, want := range map[MessageID]bool{{1, 1}: false, {1, 2}: false, {1, 3}: true, {2, 3}: false} {
		h, err := NewHistory(5, 0, nil, []SessionState{{Session: 1, AnsweredUpTo: 2}})
		must(t, err)

		appendable := h.canAppend(OrderInfo{OrderNum: 6, Session: id.Session, SeqNum: id.SeqNum, Kind: Request})
		logged := h.log(Message{MessageID: id})
		if appendable != want || logged != want {
			t.Errorf("%v: canAppend = %v, log = %v; want both %v", id, appendable, logged, want)
		}
	}
}
