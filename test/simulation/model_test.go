package simulation

import (
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
)

// TestLinearizable: what places say is a hint, and no more: a wrong one makes no history bad, and
// none good.
func TestLinearizable(t *testing.T) {
	call := func(place int, began, ended time.Duration, r Request, value int64) Call {
		return Call{Request: r, Began: began, Ended: ended,
			Reply: &Reply{Place: place, Result: Result{Value: value, OK: true}}}
	}
	add, read := Request{Op: "add", A: 1}, Request{Op: "read"}
	unknown := Call{Request: add, Began: 0, Ended: 1, Outcome: Unknown}
	for _, test := range []struct {
		name  string
		calls []Call
		want  porcupine.CheckResult
	}{
		{"in the order of their places", []Call{call(1, 0, 1, add, 1), call(2, 2, 3, read, 1)}, porcupine.Ok},
		{"in another order", []Call{call(2, 0, 1, add, 1), call(1, 2, 3, read, 1)}, porcupine.Ok},
		{"one that nobody knows of may have been executed", []Call{unknown, call(1, 2, 3, read, 1)}, porcupine.Ok},
		{"or not", []Call{unknown, call(1, 2, 3, read, 0)}, porcupine.Ok},
		{"a read that misses what had ended", []Call{call(2, 0, 1, add, 1), call(1, 2, 3, read, 0)}, porcupine.Illegal},
		{"a result of nothing", []Call{call(1, 0, 1, add, 2), call(2, 2, 3, read, 2)}, porcupine.Illegal},
	} {
		t.Run(test.name, func(t *testing.T) {
			place := func(c Call) int {
				if c.Reply == nil {
					return 0
				}
				return c.Reply.Place
			}
			if got := Linearizable(Plan{Workload: "counter"}, test.calls, place, time.Minute); got != test.want {
				t.Errorf("%v, and not %v", got, test.want)
			}
		})
	}
}
