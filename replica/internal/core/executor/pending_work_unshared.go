package executor

import (
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// Unshared is a set of entries whose work only a cut-off primary knows of. No call or task of them
// has left that primary. Its successor may have run the same handlers, and has then sent their work
// with other tickets and other keys. A nil set is empty.
type Unshared map[orderstate.OrderNum]bool

// UnsharedAfter returns the entries of a primary's log h that follow its stable point.
func UnsharedAfter(h *orderstate.History, stable orderstate.OrderNum) Unshared {
	unshared := Unshared{}
	for _, o := range h.Above(stable) {
		unshared[o.OrderNum] = true
		if o.Kind != orderstate.Command {
			continue
		}

		// A task names the first entry of its turn, also if the handler has started it only after
		// a side effect, whose result may differ at the successor.
		if msg, ok := h.Lookup(o.Message()); ok {
			if result := decodeCommand(msg.Body.(*wire.Body).Payload).GetResult(); result != nil {
				unshared[orderstate.OrderNum(result.GetTurn())] = true
			}
		}
	}
	return unshared
}
