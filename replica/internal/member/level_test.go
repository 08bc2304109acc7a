package member

import (
	"testing"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// TestRaisedLevelIsThePrimarysWord: a backup needn't wait for the store to know that callers want
// its acknowledgements.
func TestBackupLearnsRaisedLevelFromPrimary(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	for _, tt := range []struct {
		sent pb.Level
		want understudy.Level
	}{
		{pb.Level_LEVEL_DIRECT, understudy.Direct}, {pb.Level_LEVEL_UNSPECIFIED, understudy.Direct},
		{pb.Level_LEVEL_STABLE, understudy.Stable}, {99, understudy.Stable},
	} {
		err := m.backup().handleResponse(m.upstream, &pb.ReplicateResponse{
			EpochStart: &pb.EpochStart{Epoch: 1, FirstOrderNum: 1, Level: tt.sent},
		})
		if m.level() != tt.want || err != nil {
			t.Errorf("told %v, it is at %v: %v", tt.sent, m.level(), err)
		}
	}
}
