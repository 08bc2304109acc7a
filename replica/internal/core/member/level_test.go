package member

import (
	"testing"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A backup must start acknowledging to clients at Stable without waiting for an update from etcd.
func TestBackupLearnsLevelFromPrimary(t *testing.T) {
	t.Parallel()
	m := newTestBackup(t)
	for _, tt := range []struct {
		sent pb.Level
		want understudy.Level
	}{
		{pb.Level_LEVEL_DIRECT, understudy.Direct}, {pb.Level_LEVEL_UNSPECIFIED, understudy.Direct},
		{pb.Level_LEVEL_STABLE, understudy.Stable}, {99, understudy.Stable},
		{pb.Level_LEVEL_REFLECTED, understudy.Reflected},
	} {
		err := m.backup().handleResponse(m.upstream, &pb.ReplicateResponse{
			EpochStart: &pb.EpochStart{Epoch: 1, FirstOrderNum: 1, Level: tt.sent},
		})
		if m.level() != tt.want || err != nil {
			t.Errorf("after receiving %v: level = %v, err = %v; want %v", tt.sent, m.level(), err, tt.want)
		}
	}
}

// Replicas and understudyctl convert between the two types without a table.
func TestLevelsHaveTheirNumbersOnTheWire(t *testing.T) {
	t.Parallel()
	for level, want := range map[understudy.Level]pb.Level{
		understudy.Reflected: pb.Level_LEVEL_REFLECTED,
		understudy.Direct:    pb.Level_LEVEL_DIRECT,
		understudy.Stable:    pb.Level_LEVEL_STABLE,
	} {
		if got := pb.Level(level); got != want {
			t.Errorf("%v converts to %v, want %v", level, got, want)
		}
	}
}
