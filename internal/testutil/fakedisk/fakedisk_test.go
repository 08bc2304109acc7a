package fakedisk

import (
	"testing"

	"github.com/understudy-rpc/understudy/internal/testutil/journaltest"
	"github.com/understudy-rpc/understudy/journal"
)

func TestContract(t *testing.T) {
	t.Parallel()
	journaltest.Run(t, func(*testing.T) journaltest.Storage {
		d := New(journal.Sync, 0)
		return journaltest.Storage{Open: func() (journal.Journal, error) { return d.Open(), nil }}
	})
}

func TestPowerCutKeepsDurableData(t *testing.T) {
	t.Parallel()
	owner := journal.Owner{Group: 7, Service: "greeter", Replica: "a"}
	for seed := range uint64(100) {
		d := New(journal.Sync, 0)
		h := journaltest.NewWorkload(owner, seed)
		{
			if err := h.Play(d.Open(), 20); err != nil {
				t.Fatal(err)
			}
			promised := h.Guaranteed(true)
			d.CutPower()
			past, err := d.Open().Load()
			if err == nil {
				err = h.Check(past, promised)
			}
			if err != nil {
				t.Fatalf("seed %d: %v", seed, err)
			}
		}
	}
}
