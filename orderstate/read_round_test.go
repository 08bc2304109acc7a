package orderstate

import "testing"

func TestRoundIsConfirmedByEveryRequiredBackup(t *testing.T) {
	t.Parallel()
	h, err := NewHistory(0, 0, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	p, err := NewPrimary(h, 2, 0, []Replica{"a", "b"}, 0)
	if err != nil {
		t.Fatal(err)
	}
	expect := func(after string, want ReadRound) {
		t.Helper()
		if got := p.ConfirmedRound(); got != want {
			t.Fatalf("after %s: round %d is confirmed, want %d", after, got, want)
		}
	}

	first := p.BeginRound()
	second := p.BeginRound()
	p.AcknowledgeRound("a", 2, second)
	expect("one backup's answer", 0)

	p.AcknowledgeRound("b", 3, second)
	p.AcknowledgeRound("b", 2, second+1)
	p.AcknowledgeRound("joiner", 2, second)
	expect("invalid answers", 0)

	p.AcknowledgeRound("b", 2, first)
	p.AcknowledgeRound("b", 2, 0)
	if _, err := p.Acknowledge("b", 2, 0); err != nil {
		t.Fatal(err)
	}
	expect("both answers and a new stream", first)

	p.Remove("b")
	expect("an eviction", second)
}
