package orderstate

import (
	"errors"
	"testing"
)

// handingPair is a primary of epoch 1 whose backup S2 holds all that it has ordered, and is stable
// but for the last message if lacks is set.
func handoverPair(t *testing.T, lagging bool) (*Primary, *Backup) {
	t.Helper()
	p, b := newPrimary(t, []Replica{"S2"}, 'a'), newBackup(t)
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
		t.Fatalf("the next epoch starts at %d, %v", first, ok)
	}
	taken, err := b.AcceptHandover(2, first, []Replica{"S1"})
	must(t, err)
	if peers, sessions := taken.Waiting(); len(peers)+len(sessions) > 0 {
		t.Errorf("it waits for %v %v", peers, sessions)
	}
	next, _, err := taken.Complete(32)
	must(t, err)
	if next.First() != first || next.Stable() != first-1 || next.ReadyToServe() {
		t.Errorf("epoch 2 starts at %d, stable is %d, and its gate is open: %v", next.First(), next.Stable(),
			next.ReadyToServe())
	}

	former, err := p.Demote()
	must(t, err)
	must(t, former.Valid())
	if e, k, ok := former.Acknowledgement(); e != 1 || k != 2 || !ok || former.Stable() != 2 {
		t.Errorf("the former primary acknowledges %d in %d, %v; stable is %d", k, e, ok, former.Stable())
	}
	if o, _, ok := former.Next(); ok {
		t.Errorf("it executes %v again", o)
	}
	if p.Last() != 2 || p.Push(0).Count != 0 || len(p.PendingSourceOrder()) != 0 {
		t.Errorf("what is left of the primary has something to say: %v", p.Push(0))
	}
	_, err = former.Prepare(2)
	must(t, err)
	_, err = former.Start(2, first, next.History().Starts())
	must(t, err)
	order(t, next, message(1, 2, 0))
	feed(t, former, next, 2)
	if o, _, ok := former.Next(); !ok || o.OrderNum != 3 {
		t.Errorf("it executes %v next, %v", o, ok)
	}
	_, err = next.Acknowledge("S1", 2, former.Last())
	must(t, err)
	first, ok = next.HandoverPoint()
	if _, err := former.AcceptHandover(3, first, nil); err != nil || !ok {
		t.Errorf("and back: %v, %v", ok, err)
	}
}

// Nothing is changed by what can't be a handover: then an election's takeover is right.
func TestInvalidHandoverIsRejected(t *testing.T) {
	p, b := handoverPair(t, true)
	if _, ok := p.HandoverPoint(); ok {
		t.Error("it hands over what only it holds")
	}
	if _, err := p.Demote(); err == nil || p.Last() != 3 {
		t.Errorf("Demote = %v, and the order ends at %d", err, p.Last())
	}
	for _, first := range []OrderNum{0, 2, 4} {
		if _, err := b.AcceptHandover(2, first, nil); err == nil {
			t.Errorf("an epoch starts at %d, after 2", first)
		}
	}
	if _, err := b.AcceptHandover(1, 3, nil); !errors.As(err, new(*FencedError)) {
		t.Errorf("an epoch that is over: %v", err)
	}
	if _, err := b.BeginTakeover(2, nil, true); err != nil {
		t.Error(err)
	}
	asked := newBackup(t)
	if _, err := asked.Prepare(2); err != nil {
		t.Fatal(err)
	}
	if _, err := asked.AcceptHandover(3, asked.Last()+1, nil); err == nil {
		t.Error("it doesn't know where epoch 2 starts, and takes over without a question")
	}
}
