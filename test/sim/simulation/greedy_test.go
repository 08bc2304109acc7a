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

// One round can end several streams of a caller, and the smallest has little unread by itself.
func TestOnlyOwnUnreadOutputsExplainAnEndedStream(t *testing.T) {
	reclaimed := errors.New("the caller holds more than its share of memory")
	ledger := []Entry{{Request: Request{ReplySize: 8 << 20}}, {Request: Request{ReplySize: 192 << 10}}}
	small := StreamCall{Host: "client0", From: 1, Began: 20, Ended: 30, Err: reclaimed}
	tests := []struct {
		name       string
		large      StreamCall
		violations int
	}{
		{"own large stream", StreamCall{Host: "client0", Began: 10, Ended: 30, Err: reclaimed}, 0},
		{"another caller's stream", StreamCall{Host: "client1", Began: 10, Ended: 30, Err: reclaimed}, 1},
		{"earlier stream", StreamCall{Host: "client0", Began: 10, Ended: 19, Err: reclaimed}, 1},
		{"later stream", StreamCall{Host: "client0", Began: 31, Ended: 40, Err: reclaimed}, 1},
		{"stream that was not ended", StreamCall{Host: "client0", Began: 10, Ended: 40}, 1},
	}
	for _, tt := range tests {
		v := verifier{rec: &Record{Plan: Plan{Greedy: true}, Streams: []StreamCall{small, tt.large}}, order: ledger}
		v.checkReclaimed(small)
		v.checkReclaimed(tt.large)

		if len(v.violations) != tt.violations {
			t.Errorf("%s: checkReclaimed() found %q, want %d violations", tt.name, v.violations, tt.violations)
		}
	}
}
