package slots

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/slot"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func hashOf(groupID, slotID uint64) string {
	table := New(func() time.Duration { return 0 }, func(*slot.Share) {})
	table.SetServiceID(groupID)
	table.Set([]*pb.Slot{{Id: 7, Generation: 2, State: Ceded, To: "bank.s2", ServiceId: slotID}}, 1)

	var hash strings.Builder
	table.Hash()(&hash)
	return hash.String()
}

// Otherwise a replica of this build would seem to have diverged during a rolling upgrade.
func TestHashWithoutAServiceIDIsThatOfProtocol2(t *testing.T) {
	if got, want := hashOf(0, 0), "true\n7 2 2 bank.s2\n"; got != want {
		t.Errorf("the hash covers %q, want %q", got, want)
	}
}

func TestHashCoversEachServiceID(t *testing.T) {
	distinct := map[string]bool{hashOf(0, 0): true, hashOf(1, 0): true, hashOf(0, 1): true, hashOf(1, 2): true}
	if len(distinct) != 4 {
		t.Errorf("four states have the hashes %v", distinct)
	}
}
