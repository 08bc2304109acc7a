package simulation

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// never is when a call ends whose end nobody knows.
const never = time.Duration(math.MaxInt64)

// Linearizable says whether the calls can have taken effect one after the other, each between its
// begin and its end. A call whose outcome is unknown may have any result, and may take effect at
// any later time, or never: so each one forks porcupine's search, which may last for ever. Hence it
// is first tried whether they can have done so in the order of their places, which the replicas
// know: that takes a moment, and what it shows needs no search. place may be wrong; 0 is none.
func Linearizable(p Plan, calls []Call, place func(Call) int, patience time.Duration) porcupine.CheckResult {
	type placed struct {
		porcupine.Operation
		at int
	}
	var order []placed
	for _, c := range calls {
		if c.Request.Read && c.Outcome != Accepted {
			continue // it changes nothing
		}
		op := placed{at: place(c), Operation: porcupine.Operation{
			ClientId: c.Worker, Input: c.Request, Call: int64(c.Began), Return: int64(c.Ended)}}
		switch c.Outcome {
		case Accepted:
			op.Output = c.Reply.Result
		case Unknown:
			op.Return = int64(never)
		default:
			continue
		}
		if op.at == 0 {
			op.at = math.MaxInt
		}
		order = append(order, op)
	}
	slices.SortFunc(order, func(a, b placed) int {
		return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.Call, b.Call))
	})
	history := make([]porcupine.Operation, len(order))
	for i, op := range order {
		history[i] = op.Operation
	}
	model := porcupine.Model{
		Init: func() any { return p.opening() },
		Step: func(state, input, output any) (bool, any) {
			next, result := state.(Cells).Apply(input.(Request))
			return output == nil || output == any(result), next
		},
	}
	if inTurn(model, history) {
		return porcupine.Ok
	}
	if p.Workload != "bank" { // cells are independent but in a bank
		model.Partition = byCell
	}
	return porcupine.CheckOperationsTimeout(model, history, patience)
}

// inTurn says whether the operations can have taken effect in just this order.
func inTurn(m porcupine.Model, order []porcupine.Operation) bool {
	state, now := m.Init(), int64(math.MinInt64)
	for _, op := range order {
		var is bool
		if is, state = m.Step(state, op.Input, op.Output); !is {
			return false
		}
		if now = max(now, op.Call); now > op.Return {
			return false
		}
	}
	return true
}

func byCell(history []porcupine.Operation) [][]porcupine.Operation {
	cells := make([][]porcupine.Operation, len(Cells{}))
	for _, op := range history {
		c := op.Input.(Request).Cell
		cells[c] = append(cells[c], op)
	}
	return cells
}
