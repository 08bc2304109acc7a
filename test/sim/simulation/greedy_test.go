package simulation

import (
	"errors"
	"testing"
)

func TestOnlyOwnLargeReplyExplainsRejection(t *testing.T) {
	rejected := Call{Host: "client0", Request: Request{ID: "t0.1"}, Began: 20, Ended: 30,
		Outcome: Rejected, Err: errors.New(overShare)}
	large := Request{ID: "w0.1", ReplySize: maxSize}
	tests := []struct {
		name       string
		other      Call
		violations int
	}{
		{"own large reply", Call{Host: "client0", Request: large, Began: 10, Ended: 40}, 0},
		{"another client's reply", Call{Host: "client1", Request: large, Began: 10, Ended: 40}, 1},
		{"earlier reply", Call{Host: "client0", Request: large, Began: 10, Ended: 19}, 1},
		{"later reply", Call{Host: "client0", Request: large, Began: 31, Ended: 40}, 1},
		{"small reply", Call{Host: "client0", Request: Request{ReplySize: 1 << 20}, Began: 10, Ended: 40}, 1},
		{"rejected large call", Call{Host: "client0", Request: large, Began: 10, Ended: 40,
			Outcome: Rejected, Err: rejected.Err}, 2},
	}
	for _, tt := range tests {
		v := verifier{rec: &Record{Plan: Plan{Greedy: true}, Calls: []Call{rejected, tt.other}}}
		v.checkShares()

		if len(v.violations) != tt.violations {
			t.Errorf("%s: checkShares() found %q, want %d violations", tt.name, v.violations, tt.violations)
		}
	}
}
