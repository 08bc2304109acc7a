package simulation

import (
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
)

// The position function is only a hint: a wrong position must not change the result.
func TestLinearizable(t *testing.T) {
	call := func(index int, began, ended time.Duration, r Request, value int64) Call {
		return Call{Request: r, Began: began, Ended: ended,
			Reply: &Reply{Index: index, Result: Result{Value: value, OK: true}}}
	}
	add := Request{Op: "add", A: 1}
	read := Request{Op: "read"}
	unknown := Call{Request: add, Began: 0, Ended: 1, Outcome: Unknown}
	for _, test := range []struct {
		name  string
		calls []Call
		want  porcupine.CheckResult
	}{
		{"correct hint", []Call{call(1, 0, 1, add, 1), call(2, 2, 3, read, 1)}, porcupine.Ok},
		{"wrong hint", []Call{call(2, 0, 1, add, 1), call(1, 2, 3, read, 1)}, porcupine.Ok},
		{"unknown outcome, executed", []Call{unknown, call(1, 2, 3, read, 1)}, porcupine.Ok},
		{"unknown outcome, not executed", []Call{unknown, call(1, 2, 3, read, 0)}, porcupine.Ok},
		{"stale read", []Call{call(2, 0, 1, add, 1), call(1, 2, 3, read, 0)}, porcupine.Illegal},
		{"impossible result", []Call{call(1, 0, 1, add, 2), call(2, 2, 3, read, 2)}, porcupine.Illegal},
	} {
		t.Run(test.name, func(t *testing.T) {
			index := func(c Call) int {
				if c.Reply == nil {
					return 0
				}
				return c.Reply.Index
			}
			if got := Linearizable(Plan{Workload: "counter"}, test.calls, index, time.Minute); got != test.want {
				t.Errorf("Linearizable() = %v, want %v", got, test.want)
			}
		})
	}
}
