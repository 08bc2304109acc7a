package simulation

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/journal"
)

func TestDeadLetterForTheOwnServiceNeedsACause(t *testing.T) {
	var began time.Time
	held := deadCall{key: "a", code: codes.Unknown, postedAt: began}
	poison := outboxFailure{key: "a", err: "3 primaries crashed in succession"}
	for name, tt := range map[string]struct {
		dead     deadCall
		losses   []acceptedLoss
		failures []outboxFailure
		isFault  bool
	}{
		"no cause":        {dead: held, isFault: true},
		"accepted loss":   {dead: held, losses: []acceptedLoss{{}}},
		"another code":    {dead: deadCall{code: codes.Internal}, losses: []acceptedLoss{{}}, isFault: true},
		"poison":          {dead: held, failures: []outboxFailure{poison}},
		"another poison":  {dead: deadCall{key: "b"}, failures: []outboxFailure{poison}, isFault: true},
		"another failure": {dead: held, failures: []outboxFailure{{key: "a", err: "refused"}}, isFault: true},
	} {
		v := verifier{rec: &Record{Plan: Plan{Disks: journal.Sync}, Began: began, DeadCalls: []deadCall{tt.dead},
			AcceptedLosses: tt.losses, Coverage: Coverage{counts: &counts{outboxFailures: tt.failures}}}}
		v.checkOwnDeadLetters()
		if isFault := len(v.violations) > 0; isFault != tt.isFault {
			t.Errorf("%s: the violations are %q", name, v.violations)
		}
	}
}
