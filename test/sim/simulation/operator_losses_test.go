package simulation

import (
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/replica"
)

func TestGroupResumesOnlyWithItsOwnRecovery(t *testing.T) {
	began := time.Unix(0, 0)
	takeover := func(group string, at time.Duration) replica.Failover {
		return replica.Failover{Group: group, ServingAt: began.Add(at)}
	}
	loss := acceptedLoss{span{10, 12}, "a"}

	rec := Record{Began: began, Failovers: []replica.Failover{takeover("a", 15)},
		Recoveries: []replica.Failover{takeover("a", 5), takeover("b", 20)}}
	if got := rec.resumedAfter(loss); got != loss.to {
		t.Errorf("without a recovery, the group resumed at %v, want the end of the command", got)
	}

	rec.Recoveries = append(rec.Recoveries, takeover("a", 40), takeover("a", 30))
	if got := rec.resumedAfter(loss); got != 30 {
		t.Errorf("the group resumed at %v, want 30ns", got)
	}
}
