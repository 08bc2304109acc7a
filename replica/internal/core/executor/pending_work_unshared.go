package executor

import (
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Unshared describes the entries that follow a log's stable point. A lost history may have others
// in their place: its primary has then run the same handlers, and has sent their work with other
// tickets and other keys. The zero value describes no entry.
type Unshared struct {
	turns   map[orderstate.OrderNum]bool // that the entries begin or continue
	tickets []*pb.CallID                 // that the entries issue
}

// UnsharedAfter describes the entries of h that follow stable.
func UnsharedAfter(h *orderstate.History, stable orderstate.OrderNum) Unshared {
	u := Unshared{turns: map[orderstate.OrderNum]bool{}}
	for _, o := range h.Above(stable) {
		u.turns[o.OrderNum] = true
		msg, ok := h.Lookup(o.Message())
		if !ok || o.Kind != orderstate.Command {
			continue
		}

		// A task names the first entry of its turn, also if the handler has started it only after
		// a side effect, whose result may differ in the lost history.
		c := decodeCommand(msg.Body.(*wire.Body).Payload)
		if result := c.GetResult(); result != nil {
			u.turns[orderstate.OrderNum(result.GetTurn())] = true
		}
		for _, t := range c.GetCaller().GetIssued() {
			u.tickets = append(u.tickets, t.GetCall())
		}
	}
	return u
}

// unsharedTickets returns the calls whose open tickets a callee may not know from the lost history.
// The group's own state is exempt, because it knows exactly the tickets of its log.
func (m *Machine) unsharedTickets(u Unshared) (calls []*pb.CallID) {
	isShard := m.app.owned() != nil
	for _, call := range u.tickets {
		target, isOpen := m.caller.TicketTarget(call)
		isForeign := isShard || !m.app.IsOwnService(target)
		if isOpen && isForeign {
			calls = append(calls, call)
		}
	}
	return calls
}
