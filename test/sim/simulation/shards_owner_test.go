package simulation

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/slot"
)

func TestKeylessStreamMayFailOnlyIfItsRowHasMoved(t *testing.T) {
	id := int(slot.Of(keyOf(0)))
	history := ownership{
		moves: []slotMove{
			{slot: id, generation: 2, from: "a", to: "b", began: 10, isCeded: true, installedBy: 15},
			{slot: id, generation: 3, from: "b", to: "a", began: 30, isCeded: true, installedBy: 35},
			{slot: id, generation: 4, from: "a", to: "b", began: 50},
		},
		adoptedAt: map[string]time.Duration{"c": 20},
	}
	refused := status.Error(codes.FailedPrecondition, "the key belongs to another shard")

	for _, tt := range []struct {
		name       string
		stream     StreamCall
		violations int
	}{
		{"before the move", StreamCall{Group: "a", Began: 1, Ended: 9}, 1},
		{"during the move", StreamCall{Group: "a", Began: 1, Ended: 11}, 0},
		{"after the move", StreamCall{Group: "a", Began: 20, Ended: 21}, 0},
		{"another row", StreamCall{Group: "a", Cell: 1, Began: 20, Ended: 21}, 1},
		{"at the new owner", StreamCall{Group: "b", Began: 20, Ended: 21}, 1},
		{"during the return", StreamCall{Group: "a", Began: 31, Ended: 40}, 0},
		{"after the return", StreamCall{Group: "a", Began: 36, Ended: 40}, 1},
		{"after an interrupted move", StreamCall{Group: "a", Began: 60, Ended: 61}, 0},
		{"while suspended", StreamCall{Group: "c", Began: 18, Ended: 19}, 0},
		{"after the adoption", StreamCall{Group: "c", Began: 21, Ended: 22}, 1},
	} {
		tt.stream.Err = refused
		v := verifier{rec: &Record{Ownership: history, Streams: []StreamCall{tt.stream}, Coverage: newCoverage()}}
		v.checkStreams()
		if len(v.violations) != tt.violations {
			t.Errorf("%s: got the violations %q, want %d", tt.name, v.violations, tt.violations)
		}
	}
}
