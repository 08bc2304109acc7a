package orderstate

import (
	"errors"
	"testing"
)

func TestJoinerDoesNotTreatItsSnapshotAsStable(t *testing.T) {
	p := newPrimary(t, []Replica{"S2", "S3"}, 'a')
	order(t, p, message(1, 1, 0))
	h, err := NewHistory(p.Last(), 1, p.History().Starts(), p.h.SessionStates(p.Last()))
	must(t, err)
	joiner, err := NewBackup(h, 1, 1)
	must(t, err)
	if joiner.Stable() > p.Stable() {
		t.Errorf("joiner's stable point %d exceeds the primary's %d", joiner.Stable(), p.Stable())
	}
	taken, err := joiner.BeginTakeover(2, []Replica{"S2"}, false)
	must(t, err)
	taken.FinishPeer("S2")
	np, _, err := taken.Complete(32)
	must(t, err)
	if np.ReadyToServe() {
		t.Errorf("ReadyToServe = true before S2 acknowledged")
	}
	if o, ok := np.Unpushed(); ok {
		t.Errorf("Unpushed = %v, want none", o)
	}
	order(t, np, message(1, 2, 0))
	if o, ok := np.Unpushed(); !ok || o.OrderNum != np.Last() {
		t.Errorf("Unpushed = %v, want the last entry", o)
	}
}

func TestSessionDetectsLossAfterMissingAnEpoch(t *testing.T) {
	p := newPrimary(t, nil, 'a')
	order(t, p, message(1, 1, 0)) // 2
	s := NewSource()
	s.NewEpoch(1)
	must(t, s.Start(1, 1, 0, nil))
	must(t, s.Receive(Announcement{Envelope: Envelope{1, 1, 1, 3}}))
	if d := s.Accept(Reply{Epoch: 1, OrderNum: 3}); d != Accept {
		t.Fatal(d)
	}
	// The primary crashes, and entry 3 is lost.
	p2, err := NewPrimary(p.h, 2, 2, nil, 32)
	must(t, err)
	order(t, p2, message(1, 8, 0)) // 3
	p3, err := NewPrimary(p2.h, 3, 3, nil, 32)
	must(t, err)
	order(t, p3, message(1, 9, 0)) // 4
	p3.Compact(4)

	s.NewEpoch(3)
	var lost *LostError
	if err := s.Start(3, p3.First(), p3.Stable(), p3.History().Starts()); !errors.As(err, &lost) || lost.OrderNum != 3 {
		t.Errorf("Start = %v, want LostError for entry 3", err)
	}
}

func TestFencedTakeoverCannotComplete(t *testing.T) {
	b := newBackup(t)
	taken, err := b.BeginTakeover(2, nil, false)
	must(t, err)
	if _, err := taken.Prepare(3); err != nil {
		t.Fatal(err)
	}
	var fenced *FencedError
	if p, _, err := taken.Complete(32); !errors.As(err, &fenced) {
		t.Errorf("Complete of epoch %d = %v, want FencedError", p.Epoch(), err)
	}
}

func TestTakeoverKeepsMessagesOfNewlyDiscoveredSessions(t *testing.T) {
	p := newPrimary(t, []Replica{"S2", "S3"}, 'a')
	order(t, p, message(1, 1, 0))
	taken, err := newBackup(t).BeginTakeover(2, []Replica{"S3"}, false)
	must(t, err)
	must(t, taken.MergePeer(p.History().Starts(), []Run{p.Push(0)}))
	for range 3 {
		for _, id := range taken.Missing(10) {
			m, _ := p.h.Lookup(id)
			taken.AddMessage(m)
		}
	}
	if missing := taken.Missing(10); len(missing) > 0 {
		t.Errorf("Missing = %v after adding all messages, want none", missing)
	}
	taken.FinishPeer("S3")
	np, _, err := taken.Complete(32)
	must(t, err)
	if np.First() != 3 {
		t.Errorf("First = %d, want 3", np.First())
	}
	if _, ok := np.h.Lookup(MessageID{1, 1}); !ok {
		t.Error("ordered message 1/1 was dropped")
	}
}

// Even if all earlier entries are stable, every peer must acknowledge the epoch's start.
func TestReadyToServeWaitsForEveryPeer(t *testing.T) {
	p := newPrimary(t, []Replica{"S2", "S3"}, 'a')
	b := newBackup(t)
	feed(t, b, p, 0)
	b.LearnStable(1, 1)
	taken, err := b.BeginTakeover(2, []Replica{"S3", "S4"}, false)
	must(t, err)
	taken.FinishPeer("S3")
	taken.FinishPeer("S4")
	np, _, err := taken.Complete(32)
	must(t, err)
	if np.Stable() != 1 || np.First() != 2 {
		t.Fatal(np.Stable(), np.First())
	}
	for _, r := range []Replica{"S3", "S4"} { // attach the session, so that Acknowledge does not set Changes.Replies
		np.Attach(r, 1)
	}
	if np.ReadyToServe() {
		t.Error("ReadyToServe = true before any acknowledgement")
	}
	changes, err := np.Acknowledge("S3", 2, 1)
	must(t, err)
	if np.ReadyToServe() || changes != (Changes{}) {
		t.Error("ready or changed before S4 acknowledged")
	}
	changes = np.Clone().Remove("S4")
	if !changes.Ready {
		t.Error("Remove of the last pending peer did not set Changes.Ready")
	}
	changes, err = np.Acknowledge("S4", 2, 1)
	must(t, err)
	if !np.ReadyToServe() || !changes.Ready {
		t.Error("want ReadyToServe and Changes.Ready after the last acknowledgement")
	}
	np.Require("S1")
	if !np.ReadyToServe() {
		t.Error("ReadyToServe = false after adding a joiner")
	}
}

// A failed member keeps the stable point from advancing, so only Changes.Ready wakes the primary.
func TestReadyIsReportedWhenBackupCatchesUp(t *testing.T) {
	for _, first := range []OrderNum{0, 1} {
		p := newPrimary(t, []Replica{"S2"}, 'a', 'b')
		b := newBackup(t)
		feed(t, b, p, 0)
		taken, err := b.BeginTakeover(2, []Replica{"S3", "S4"}, false)
		must(t, err)
		taken.FinishPeer("S3")
		taken.FinishPeer("S4")
		np, _, err := taken.Complete(32)
		must(t, err)
		np.Exempt("S4")
		for _, k := range []OrderNum{first, 2} {
			changes, err := np.Acknowledge("S3", 2, k)
			must(t, err)
			if want := k == 2; changes.Ready != want || np.ReadyToServe() != want {
				t.Errorf("acknowledged %d, then %d: Changes.Ready = %v, ReadyToServe = %v; want %v",
					first, k, changes.Ready, np.ReadyToServe(), want)
			}
		}
	}
}

// With an empty log, an acknowledgement of order number 0 confirms the epoch.
func TestReadyToServeWithEmptyLog(t *testing.T) {
	np, err := NewPrimary(newHistory(t), 2, 0, []Replica{"S3"}, 32)
	must(t, err)
	if np.ReadyToServe() {
		t.Error("ReadyToServe = true before the acknowledgement")
	}
	changes, err := np.Acknowledge("S3", 2, 0)
	must(t, err)
	if !np.ReadyToServe() || !changes.Ready {
		t.Error("not ready to serve after the acknowledgement")
	}
}
