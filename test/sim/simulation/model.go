package simulation

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// never is the return time of a call whose outcome is unknown.
const never = time.Duration(math.MaxInt64)

// Linearizable checks whether the calls could have taken effect one at a time, each between its
// start and its end.
//
// A call with an unknown outcome may have any result and take effect at any later time, or never.
// Each such call multiplies porcupine's search, so Linearizable first tries the order given by
// position, and searches only if that order is illegal. position is only a hint; 0 means unknown.
func Linearizable(p Plan, calls []Call, position func(Call) int, timeout time.Duration) porcupine.CheckResult {
	type positioned struct {
		porcupine.Operation
		at int
	}
	var order []positioned
	for _, c := range calls {
		if c.Request.Read && c.Outcome != Accepted {
			continue // a failed read has no effect
		}
		op := positioned{at: position(c), Operation: porcupine.Operation{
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
	slices.SortFunc(order, func(a, b positioned) int {
		return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.Call, b.Call))
	})
	history := make([]porcupine.Operation, len(order))
	for i, op := range order {
		history[i] = op.Operation
	}
	model := porcupine.Model{
		Init: func() any { return p.initialCells() },
		Step: func(state, input, output any) (bool, any) {
			next, result := state.(Cells).Apply(input.(Request))
			return output == nil || output == any(result), next
		},
	}
	if isLegalOrder(model, history) {
		return porcupine.Ok
	}
	if p.Workload != "bank" { // only the bank has operations that span cells
		model.Partition = byCell
	}
	return porcupine.CheckOperationsTimeout(model, history, timeout)
}

// isLegalOrder reports whether the operations could have taken effect in the given order.
func isLegalOrder(m porcupine.Model, order []porcupine.Operation) bool {
	state := m.Init()
	now := int64(math.MinInt64)
	for _, op := range order {
		var ok bool
		ok, state = m.Step(state, op.Input, op.Output)
		if !ok {
			return false
		}
		now = max(now, op.Call)
		if now > op.Return {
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
