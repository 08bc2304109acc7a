package orderstate

import (
	"bytes"
	"errors"
	"math"
	"slices"
	"testing"
)

func TestSnapshotBeyondTheNewEpochHasDiverged(t *testing.T) {
	p := newPrimary(t, []Replica{"S2", "S3"}, 'a')
	order(t, p, message(1, 1, 0)) // 2
	order(t, p, message(1, 2, 0)) // 3
	join := func() *Backup {
		h, err := NewHistory(3, 1, p.History().Starts(), p.h.SessionStates(3))
		must(t, err)
		b, err := NewBackup(h, 1, 1)
		must(t, err)
		return b
	}
	var diverged *DivergedError

	b := join()
	_, err := b.Prepare(2)
	must(t, err)
	if _, err := b.Start(2, 3, []Start{{1, 1}}); !errors.As(err, &diverged) {
		t.Errorf("Start at 3 with entry 3 in the snapshot = %v, want DivergedError", err)
	}
	if _, k, ok := b.Acknowledgement(); ok {
		t.Errorf("diverged backup acknowledged entry %d", k)
	}

	b = join()
	_, err = b.Prepare(2)
	must(t, err)
	taken, err := b.BeginTakeover(3, []Replica{"S3"}, false)
	must(t, err)
	err = taken.MergePeer([]Start{{1, 1}, {2, 3}}, nil)
	taken.FinishPeer("S3")
	if err == nil {
		_, _, err = taken.Complete(32)
	}
	if !errors.As(err, &diverged) {
		t.Errorf("takeover with superseded entry 3 = %v, want DivergedError", err)
	}

	// Entries that arrive before Start must not hide the divergence.
	b = join()
	_, err = b.Prepare(3)
	must(t, err)
	mustChange(t)(b.Receive(Run{Envelope{3, 5, 4, 1}, []OrderInfo{{OrderNum: 4, Session: 1, SeqNum: 9, First: 2}}}))
	if _, err := b.Start(3, 5, []Start{{1, 1}, {2, 3}}); !errors.As(err, &diverged) {
		t.Errorf("Start after an early run = %v, want DivergedError", err)
	}

	// The backup must not report a divergence when it learns of an old epoch that its snapshot no
	// longer lists.
	h, err := NewHistory(3, 1, []Start{{4, 3}}, p.h.SessionStates(3))
	must(t, err)
	b, err = NewBackup(h, 4, 3)
	must(t, err)
	_, err = b.Prepare(5)
	must(t, err)
	mustChange(t)(b.Start(5, 4, []Start{{2, 2}, {4, 3}}))
}

func TestOrderedOpenMessageIsNotOverwritten(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	b := newBackup(t)
	feed(t, b, p, 0)
	b.AddMessage(opening(1, 'z'))
	if m, _ := b.h.Lookup(MessageID{1, 0}); m.Nonce != (Nonce{'a'}) {
		t.Errorf("opening message of session 1 was overwritten by %v", m)
	}
	b.AddMessage(opening(2, 'z')) // claims that entry 2 opens a session, but it will be a request
	order(t, p, message(1, 1, 0))
	feed(t, b, p, 0)
	if m, ok := b.h.Lookup(MessageID{2, 0}); ok {
		t.Errorf("opening message %v is still held, although entry 2 is a request", m)
	}
	b.Compact(b.Last())
	b.AddMessage(opening(1, 'z'))
	if m, ok := b.h.Lookup(MessageID{1, 0}); ok && m.Nonce == (Nonce{'z'}) {
		t.Errorf("opening message was overwritten after Compact by %v", m)
	}
}

// A primary can fail after it has sent the messages of commands, and before their entries. The
// backup holds each until the successor has used its order number, and must never execute one.
func TestCommandsOfAFailedPrimaryAreFreedByLaterEntries(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	b := newBackup(t)
	feed(t, b, p, 0)

	const size = 1000
	for _, n := range []Session{2, 3} {
		b.AddMessage(Message{MessageID: MessageID{n, 0}, Digest: digest("old"), Size: size})
	}
	unordered := func() int { return b.h.Bytes() - b.h.Logged() }

	successor, err := NewPrimary(p.h, 2, 0, []Replica{"S2"}, 32)
	must(t, err)
	mustChange(t)(b.Start(2, successor.First(), nil))
	if got := unordered(); got != 2*size {
		t.Errorf("the idle backup holds %d bytes, want %d", got, 2*size)
	}

	successor.OrderCommand(digest("new"), nil, size, 1)
	order(t, successor, message(1, 1, 0))
	feed(t, b, successor, 1)
	if m, _ := b.h.Lookup(MessageID{2, 0}); b.Last() != 3 || m.Digest != digest("new") {
		t.Errorf("the log ends at %d, and entry 2 has the message %v", b.Last(), m)
	}
	if got := unordered(); got != 0 {
		t.Errorf("the backup still holds %d bytes", got)
	}
}

func TestNextReturnsEntriesWithoutMessages(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	b := newBackup(t)
	order(t, p, message(1, 1, 0))
	p.OrderAbort(1, 1, CallerGone, 1)
	p.OrderBarrier(1)
	p.Expire(1, 1)
	feed(t, b, p, 0)
	b.Next()
	b.Next()
	for _, kind := range []Kind{Abort, Barrier, Expire} {
		if o, m, ok := b.Next(); !ok || o.Kind != kind || m != (Message{}) {
			t.Errorf("%v: Next = %v, %v, %v; want the entry without a message", kind, o, m, ok)
		}
	}
}

func TestCompactKeepsUndispatchedEntries(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	b := newBackup(t)
	feed(t, b, p, 0)
	b.LearnStable(1, 1)
	b.Compact(1)
	if _, _, ok := b.Next(); !ok {
		t.Error("entry 1 was compacted before Next returned it")
	}
}

func TestBackupDefersEntriesUntilEpochStarts(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	b := newBackup(t)
	_, err := b.Prepare(2)
	must(t, err)
	p2, err := NewPrimary(p.h, 2, 0, []Replica{"S2"}, 32)
	must(t, err)
	b.AddMessage(opening(1, 'a'))
	mustChange(t)(b.Receive(p2.Push(0)))
	if b.Last() != 0 {
		t.Errorf("Last = %d before Start, want 0", b.Last())
	}
	// If another election happens now, the backup must report the entry and its epoch's start.
	known, err := b.Clone().Prepare(3)
	must(t, err)
	if first, ok := b.h.StartOf(2); len(known) != 1 || known[0].Epoch != 2 || !ok || first != 2 {
		t.Errorf("Prepare = %v with epoch start %d, want one entry of epoch 2 and start 2", known, first)
	}
	mustChange(t)(b.Start(2, p2.First(), nil))
	if b.Last() != 1 {
		t.Errorf("Last = %d after Start, want 1", b.Last())
	}
}

func TestBackupRejectsMalformedEntryBatches(t *testing.T) {
	entry := func(k OrderNum) OrderInfo { return OrderInfo{OrderNum: k, Session: 1, SeqNum: SeqNum(k), First: 1} }
	one := func(o OrderInfo) Run {
		o.OrderNum = 2
		return Run{Envelope{1, 1, 2, 1}, []OrderInfo{o}}
	}
	const last = math.MaxUint64
	for name, r := range map[string]Run{
		"count":             {Envelope{1, 1, 2, 2}, []OrderInfo{entry(2)}},
		"negative count":    {Envelope{1, 1, 2, -1}, nil},
		"hole":              {Envelope{1, 1, 2, 3}, []OrderInfo{entry(2), entry(3), entry(5)}},
		"zero":              {Envelope{1, 1, 0, 2}, []OrderInfo{entry(0), entry(1)}},
		"overflow":          {Envelope{1, 1, last, 2}, []OrderInfo{entry(last), entry(0)}},
		"last":              {Envelope{1, 1, last, 1}, []OrderInfo{entry(last)}},
		"future epoch":      one(OrderInfo{Session: 1, SeqNum: 1, First: 2}),
		"kind":              one(OrderInfo{Session: 1, SeqNum: 1, Kind: 9, First: 1}),
		"request 0":         one(OrderInfo{Session: 1, First: 1}),
		"misnumbered open":  one(OrderInfo{Session: 3, Kind: Open, First: 1}),
		"opening 1":         one(OrderInfo{Session: 2, SeqNum: 1, Kind: Open, First: 1}),
		"expiry 1":          one(OrderInfo{Session: 1, SeqNum: 1, Kind: Expire, First: 1}),
		"future session":    one(OrderInfo{Session: 2, SeqNum: 1, First: 1}),
		"abort of call 0":   one(OrderInfo{Session: 1, Kind: Abort, First: 1}),
		"abort, no session": one(OrderInfo{SeqNum: 1, Kind: Abort, First: 1}),
		"abort before open": one(OrderInfo{Session: 2, SeqNum: 1, Kind: Abort, First: 1}),
		"session barrier":   one(OrderInfo{Session: 1, Kind: Barrier, First: 1}),
		"numbered barrier":  one(OrderInfo{SeqNum: 1, Kind: Barrier, First: 1}),
		"numbered effect":   one(OrderInfo{SeqNum: 1, Kind: Command, First: 1}),
	} {
		b := newBackup(t)
		if _, err := b.Receive(r); err == nil {
			t.Errorf("%s: Receive succeeded, want an error", name)
		}
		if n := len(b.pendingDestOrder); n > 0 {
			t.Errorf("%s: %d entries are pending", name, n)
		}
	}
}

func TestMessageWithOrderedDigestIsNotReplaced(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	b := newBackup(t)
	feed(t, b, p, 0)
	order(t, p, message(1, 1, 0)) // 2
	order(t, p, message(1, 2, 0)) // 3
	mustChange(t)(b.Receive(p.Multicast(0, 1, 3, nil)))
	wrong := message(1, 2, 0)
	wrong.Digest++
	b.AddMessage(wrong)
	b.AddMessage(message(1, 2, 0))
	b.AddMessage(wrong)
	b.AddMessage(message(1, 1, 0))
	if b.Last() != 3 {
		t.Errorf("Last = %d, want 3; missing %v", b.Last(), b.Missing(9))
	}
}

func TestBackupOfACorruptPrimaryDiverges(t *testing.T) {
	for name, second := range map[string]OrderInfo{
		"twice":          {OrderNum: 3, Session: 1, SeqNum: 1, First: 1, Time: 1, Digest: message(1, 1, 0).Digest},
		"time goes back": {OrderNum: 3, Session: 1, SeqNum: 2, First: 1, Time: 0, Digest: message(1, 2, 0).Digest},
		"bad expiry":     {OrderNum: 3, Session: 2, Kind: Expire, First: 1, Time: 1},
		"bad abort":      {OrderNum: 3, Session: 2, SeqNum: 1, Kind: Abort, First: 1, Time: 1},
		"early barrier":  {OrderNum: 3, Kind: Barrier, First: 1, Time: 0},
	} {
		p := newPrimary(t, []Replica{"S2"}, 'a')
		b := newBackup(t)
		order(t, p, message(1, 1, 0))
		feed(t, b, p, 0)
		b.AddMessage(message(1, 2, 0))
		_, err := b.Receive(Run{Envelope{1, 1, 3, 1}, []OrderInfo{second}})
		var diverged *DivergedError
		if b.Last() != 2 || !errors.As(err, &diverged) {
			t.Errorf("%s: Last = %d, err = %v; want 2, DivergedError", name, b.Last(), err)
		}
	}
}

// An epoch that discards stable entries has a primary that was not in-sync. The backup rejects it
// without changing its own state.
func TestEpochBelowTheStablePointIsRefused(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	b := newBackup(t)
	for q := range SeqNum(2) {
		b.AddMessage(message(1, q+1, 0))
		order(t, p, message(1, q+1, 0)) // 2 and 3
	}
	feed(t, b, p, 0)
	b.LearnStable(1, 3)
	_, err := b.Prepare(2)
	must(t, err)
	state := b.AppendTo(nil)
	var unstable *UnstableError
	_, err = b.Start(2, 3, []Start{{1, 1}})
	if !errors.As(err, &unstable) || unstable.Stable != 3 || unstable.In != 1 {
		t.Errorf("Start at stable entry 3 = %v, want UnstableError", err)
	}
	if _, err := b.Receive(Run{Envelope{2, 3, 3, 1},
		[]OrderInfo{{OrderNum: 3, Session: 1, SeqNum: 9, First: 2}}}); !errors.As(err, &unstable) {
		t.Errorf("Receive = %v, want UnstableError", err)
	}
	if !bytes.Equal(state, b.AppendTo(nil)) {
		t.Error("rejected calls modified the backup")
	}
	mustChange(t)(b.Start(2, 5, []Start{{1, 1}}))
}

// The lazily built index stays correct as entries are added and removed.
func TestIsAnnouncedTracksPendingEntries(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	b := newBackup(t)
	feed(t, b, p, 0)
	announced := func(when string, want ...SeqNum) {
		t.Helper()
		for q := SeqNum(1); q <= 4; q++ {
			m := message(1, q, 0)
			if got := b.IsAnnounced(m); got != slices.Contains(want, q) {
				t.Errorf("%s: unexpected IsAnnounced(%d) = %v", when, q, got)
			}
			m.Digest++
			if b.IsAnnounced(m) {
				t.Errorf("%s: IsAnnounced(%d) = true for a different digest", when, q)
			}
		}
	}
	announced("nothing is pending")
	for q := SeqNum(1); q <= 3; q++ {
		order(t, p, message(1, q, 0))
	}
	mustChange(t)(b.Receive(p.Multicast(0, 1, 3, nil)))
	announced("two are pending", 1, 2)
	mustChange(t)(b.Receive(p.Multicast(0, 3, 4, nil)))
	announced("three are pending", 1, 2, 3)
	b.AddMessage(message(1, 1, 0))
	announced("first message received", 2, 3)
	b.AddMessage(message(1, 3, 0))
	b.AddMessage(message(1, 2, 0))
	announced("all messages received")
	must(t, b.Valid())
}
