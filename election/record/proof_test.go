package record_test

import (
	"testing"

	"github.com/understudy-rpc/understudy/election/record"
)

func TestCallsLostLastsExactlyAsLongAsItsForcedRecovery(t *testing.T) {
	t.Parallel()
	s := running()
	for i, step := range []struct {
		setting record.Setting
		want    bool
	}{
		{record.AcceptLoss{Before: 1}, false},
		{record.AcceptLoss{Before: 1, CallsLost: true}, true},
		{record.AcceptLoss{Before: 2}, true},
		{record.Forced(true), true},
		{record.Forced(false), false},
		{record.Forced(true), false}, // as for a copied directory
	} {
		change, err := record.Configure(s, s, step.setting)
		if err != nil {
			t.Fatal(err)
		}
		s = change.State
		if s.Group.CallsLost != step.want {
			t.Errorf("step %d: CallsLost = %t, want %t", i, s.Group.CallsLost, step.want)
		}
	}
}
