package orderstate

import "testing"

func TestBackupAcknowledgesOnlyDurableEntries(t *testing.T) {
	t.Parallel()
	p, b := newPrimary(t, []Replica{"S2"}, 'a', 'b'), newBackup(t)
	feed(t, b, p, 0)
	if _, k, ok := b.Acknowledgement(); k != 2 || !ok {
		t.Errorf("without a journal it acknowledges %d (%v), want 2", k, ok)
	}
	for _, c := range []struct {
		epoch  Epoch
		upTo   OrderNum
		want   OrderNum
		wantOK bool
	}{{0, 0, 0, false}, {0, 1, 1, false}, {1, 1, 1, true}, {1, 9, 2, true}, {0, 0, 2, true}} {
		b.SetDurable(c.epoch, c.upTo)
		if _, k, ok := b.Acknowledgement(); k != c.want || ok != c.wantOK {
			t.Errorf("epoch %d and the order up to %d are durable: it acknowledges %d (%v), want %d (%v)", c.epoch,
				c.upTo, k, ok, c.want, c.wantOK)
		}
	}
}

// TestWhatIsNotDurableAtThePrimaryIsNotStable has a primary alone: nobody else need acknowledge.
func TestStablePointWaitsForPrimaryDisk(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.durable.learn(0, 0)
	p, err := NewPrimary(h, 1, 0, nil, 32)
	must(t, err)
	if p.ReadyToServe() {
		t.Error("the gate may open, though the start of the epoch isn't durable")
	}
	if changes := p.SetDurable(1, 0); !changes.Ready || !p.ReadyToServe() {
		t.Errorf("the start is durable, and the gate can't open: %+v", changes)
	}
	p.Open(Nonce{'a'}, 1, nil, 1)
	order(t, p, message(1, 1, 0))
	if p.Stable() != 0 {
		t.Errorf("stable is %d, and nothing is durable", p.Stable())
	}
	if changes := p.SetDurable(1, 1); !changes.Stable || p.Stable() != 1 {
		t.Errorf("1 is durable, and stable is %d: %+v", p.Stable(), changes)
	}
	must(t, p.Valid())
}

// TestAnElectedBackupStillKnowsWhatIsDurable: what it found may be nowhere else.
func TestTakeoverPreservesDurableIndex(t *testing.T) {
	t.Parallel()
	p, b := newPrimary(t, []Replica{"S2"}, 'a', 'b'), newBackup(t)
	feed(t, b, p, 0)
	b.SetDurable(1, 1)
	takeover, err := b.BeginTakeover(2, nil, false)
	must(t, err)
	next, _, err := takeover.Complete(32)
	must(t, err)
	if next.Stable() != 1 || next.ReadyToServe() {
		t.Errorf("1 of 2 is durable: stable is %d, and the gate may open: %v", next.Stable(), next.ReadyToServe())
	}
	next.SetDurable(2, 2)
	if next.Stable() != 2 || !next.ReadyToServe() {
		t.Errorf("all is durable: stable is %d, and the gate may open: %v", next.Stable(), next.ReadyToServe())
	}
	must(t, next.Valid())
}
