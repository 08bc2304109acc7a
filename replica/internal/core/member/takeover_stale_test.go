package member

import (
	"errors"
	"testing"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A backup must not journal the start of an epoch that discards some of its entries, because
// A restore would then reject the journal.
func TestSupersedingEpochIsNotJournaled(t *testing.T) {
	t.Parallel()
	m, _ := newTestMember(t, "a", clock.System())
	makeBackup(t, m)
	w := addJournal(m)
	bk := m.backup()
	m.startBackupJournal(bk.state)
	if _, err := bk.state.Prepare(2); err != nil {
		t.Fatal(err)
	}
	err := bk.handleResponse(m.upstream, &pb.ReplicateResponse{EpochStart: &pb.EpochStart{Epoch: 2, FirstOrderNum: 1}})
	if !errors.As(err, new(*orderstate.DivergedError)) {
		t.Fatalf("got %v, want a DivergedError", err)
	}
	m.Close()
	if len(w.records) > 0 {
		t.Errorf("the journal has %d new records, want none", len(w.records))
	}
}
