package member

import (
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
)

// TakingOver is a backup that was elected: R12, until N is fixed.
type TakingOver struct {
	// What is reported of it, once N is fixed.
	PeersAnswered, SessionsAwaited, SessionsGivenUp int

	m        *Member
	former   *following // what it was, and holds
	election Election
	state    *orderstate.Takeover
	peers    others                      // in-sync, and not evicted
	peerLogs []peerLog                   // of the peers that have answered
	without  []string                    // names of those whose disks an operator has given up
	again    map[orderstate.Session]bool // asked to send all once more, and awaited; false: it has
	awaited  int                         // sessions that may answer before Reconcile looks at all of them again
}

// Election says how this replica came to lead.
type Election struct {
	Epoch     orderstate.Epoch
	View      election.State // after it
	Former    election.Member
	Authority time.Duration // up to when, by the clock: the view is a read that names this replica (R10)
	Saw       time.Duration // when, by the clock, this replica saw its own election
}

// takingOver is this replica as one that was elected, nil if it isn't.
func (m *Member) takingOver() *TakingOver {
	t, _ := m.role.(*TakingOver)
	return t
}

func (*TakingOver) public() Role                   { return TakesOver }
func (t *TakingOver) epoch() orderstate.Epoch      { return t.former.epoch() }
func (t *TakingOver) history() *orderstate.History { return t.former.history() }
func (t *TakingOver) stable() orderstate.OrderNum  { return t.former.stable() }
func (*TakingOver) wasInSync() bool                { return true }
func (t *TakingOver) others() others               { return t.peers }
func (t *TakingOver) logs() *following             { return t.former }

// over says whether N is fixed, or the life has ended.
func (t *TakingOver) over() bool { return t.m.role != role(t) }

// IsFixed says whether N is: who leads then evicts those that are gone.
func (t *TakingOver) IsFixed() bool {
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	return t.over()
}

// answered: a session has acknowledged the epoch.
func (t *TakingOver) answered(s orderstate.Session) {
	t.hasAnswered(s)
	if t.awaited--; t.awaited <= 0 {
		t.m.after(moved{rare: true})
	}
}

// hasAnswered: it has, or was given up.
func (t *TakingOver) hasAnswered(s orderstate.Session) {
	t.state.SessionAnswered(s)
	if t.again[s] {
		t.again[s] = false
	}
}
