package orderstate

import (
	"errors"
	"testing"
)

// handoverPair returns a primary and its backup S2. All entries are stable, except that the backup
// is missing the last one if lagging is set.
func handoverPair(t *testing.T, lagging bool) (*Primary, *Backup) {
	t.Helper()
	p := newPrimary(t, []Replica{"S2"}, 'a')
	b := newBackup(t)
	order(t, p, message(1, 1, 0))
	feed(t, b, p, 0)
	if _, err := p.Acknowledge("S2", 1, b.Last()); err != nil {
		t.Fatal(err)
	}
	if lagging {
		order(t, p, message(1, 2, 0))
	}
	return p, b
}

func TestHandoverAndBack(t *testing.T) {
	p, b := handoverPair(t, false)
	first, ok := p.HandoverPoint()
	if !ok || first != 3 {
		t.Fatalf("HandoverPoint = %d, %v; want 3, true", first, ok)
	}
	taken, err := b.AcceptHandover(2, first, []Replica{"S1"})
	must(t, err)
	if peers, sessions := taken.Waiting(); len(peers)+len(sessions) > 0 {
		t.Errorf("Waiting = %v, %v; want none", peers, sessions)
	}
	next, _, err := taken.Complete(32)
	must(t, err)
	if next.First() != first || next.Stable() != first-1 || next.ReadyToServe() {
		t.Errorf("First = %d, Stable = %d, ReadyToServe = %v; want 3, 2, false", next.First(), next.Stable(),
			next.ReadyToServe())
	}

	former, err := p.Demote()
	must(t, err)
	must(t, former.Valid())
	if e, k, ok := former.Acknowledgement(); e != 1 || k != 2 || !ok || former.Stable() != 2 {
		t.Errorf("demoted primary acknowledges %d in epoch %d (%v), stable %d; want 2, 1, 2", k, e, ok, former.Stable())
	}
	if o, _, ok := former.Next(); ok {
		t.Errorf("demoted primary executed %v again", o)
	}
	if p.Last() != 2 || p.Push(0).Count != 0 || len(p.PendingSourceOrder()) != 0 {
		t.Errorf("Primary still has entries after Demote: %v", p.Push(0))
	}
	_, err = former.Prepare(2)
	must(t, err)
	_, err = former.Start(2, first, next.History().Starts())
	must(t, err)
	order(t, next, message(1, 2, 0))
	feed(t, former, next, 2)
	if o, _, ok := former.Next(); !ok || o.OrderNum != 3 {
		t.Errorf("Next = %v, %v; want entry 3", o, ok)
	}
	_, err = next.Acknowledge("S1", 2, former.Last())
	must(t, err)
	first, ok = next.HandoverPoint()
	if _, err := former.AcceptHandover(3, first, nil); err != nil || !ok {
		t.Errorf("second handover: got %v, %v; want true, nil", ok, err)
	}
}

func TestResignedPrimaryTakesOverWithItsUnstableEntries(t *testing.T) {
	p, _ := handoverPair(t, true)
	stable := p.Stable()
	b, err := p.Resign()
	must(t, err)
	if b.Stable() != stable || b.Last() != 3 {
		t.Errorf("Stable = %d, Last = %d; want %d and 3", b.Stable(), b.Last(), stable)
	}

	takeover, err := b.BeginTakeover(2, nil, false)
	must(t, err)
	next, _, err := takeover.Complete(32)
	must(t, err)
	if next.First() != 4 {
		t.Errorf("the new epoch starts at %d, want 4", next.First())
	}
}

// A rejected handover changes nothing, so a normal takeover can follow.
func TestInvalidHandoverIsRejected(t *testing.T) {
	p, b := handoverPair(t, true)
	if _, ok := p.HandoverPoint(); ok {
		t.Error("HandoverPoint succeeded with an unstable entry")
	}
	if _, err := p.Demote(); err == nil || p.Last() != 3 {
		t.Errorf("Demote = %v, Last = %d; want an error and 3", err, p.Last())
	}
	for _, first := range []OrderNum{0, 2, 4} {
		if _, err := b.AcceptHandover(2, first, nil); err == nil {
			t.Errorf("AcceptHandover at %d succeeded, although the log ends at 2", first)
		}
	}
	if _, err := b.AcceptHandover(1, 3, nil); !errors.As(err, new(*FencedError)) {
		t.Errorf("AcceptHandover of an old epoch = %v, want FencedError", err)
	}
	if _, err := b.BeginTakeover(2, nil, true); err != nil {
		t.Error(err)
	}
	asked := newBackup(t)
	if _, err := asked.Prepare(2); err != nil {
		t.Fatal(err)
	}
	if _, err := asked.AcceptHandover(3, asked.Last()+1, nil); err == nil {
		t.Error("AcceptHandover succeeded before the start of epoch 2 was known")
	}
}
