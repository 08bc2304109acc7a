package orderstate

import "testing"

func TestBackupAcknowledgesOnlyDurableEntries(t *testing.T) {
	t.Parallel()
	p := newPrimary(t, []Replica{"S2"}, 'a', 'b')
	b := newBackup(t)
	feed(t, b, p, 0)
	if _, k, ok := b.Acknowledgement(); k != 2 || !ok {
		t.Errorf("Acknowledgement without a journal = %d, %v; want 2, true", k, ok)
	}
	for _, c := range []struct {
		epoch  Epoch
		upTo   OrderNum
		want   OrderNum
		wantOK bool
	}{{0, 0, 0, false}, {0, 1, 1, false}, {1, 1, 1, true}, {1, 9, 2, true}, {0, 0, 2, true}} {
		b.SetDurable(c.epoch, c.upTo)
		if _, k, ok := b.Acknowledgement(); k != c.want || ok != c.wantOK {
			t.Errorf("after SetDurable(%d, %d): Acknowledgement = %d, %v; want %d, %v", c.epoch,
				c.upTo, k, ok, c.want, c.wantOK)
		}
	}
}

// The primary has no backups, so only its own disk limits the stable point.
func TestStablePointWaitsForPrimaryDisk(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.durable.learn(0, 0)
	p, err := NewPrimary(h, 1, 0, nil, 32)
	must(t, err)
	if p.ReadyToServe() {
		t.Error("ReadyToServe = true before the epoch start is durable")
	}
	if changes := p.SetDurable(1, 0); !changes.Ready || !p.ReadyToServe() {
		t.Errorf("not ready to serve after the epoch start became durable: %+v", changes)
	}
	p.Open(Nonce{'a'}, 1, nil, 1)
	order(t, p, message(1, 1, 0))
	if p.Stable() != 0 {
		t.Errorf("Stable = %d with nothing durable, want 0", p.Stable())
	}
	if changes := p.SetDurable(1, 1); !changes.Stable || p.Stable() != 1 {
		t.Errorf("Stable = %d, want 1; changes %+v", p.Stable(), changes)
	}
	must(t, p.Valid())
}

// The new primary may have the only copy of an entry, so it must wait for its disk.
func TestTakeoverPreservesDurableIndex(t *testing.T) {
	t.Parallel()
	p := newPrimary(t, []Replica{"S2"}, 'a', 'b')
	b := newBackup(t)
	feed(t, b, p, 0)
	b.SetDurable(1, 1)
	takeover, err := b.BeginTakeover(2, nil, false)
	must(t, err)
	next, _, err := takeover.Complete(32)
	must(t, err)
	if next.Stable() != 1 || next.ReadyToServe() {
		t.Errorf("Stable = %d, ReadyToServe = %v; want 1, false", next.Stable(), next.ReadyToServe())
	}
	next.SetDurable(2, 2)
	if next.Stable() != 2 || !next.ReadyToServe() {
		t.Errorf("Stable = %d, ReadyToServe = %v; want 2, true", next.Stable(), next.ReadyToServe())
	}
	must(t, next.Valid())
}
