package admission

import (
	"testing"

	"github.com/understudy-rpc/understudy/internal/budget"
)

const limit = 128 << 20

// fill admits and charges calls until one is rejected.
func fill(a *Account, size int) {
	for a.Admit(size) == nil {
		a.Calls.Add(size)
	}
}

func TestNewcomerFindsRoomAfterGreedyUsers(t *testing.T) {
	l := NewLedger(budget.New(limit))
	var greedy []*Account
	for session := range uint64(2000) {
		greedy = append(greedy, l.AccountOf("", session, nil))
		fill(greedy[session], Overhead)
	}
	if first, all := greedy[0].Bytes(), l.Memory.Used(); first*100/limit != 57 || all > limit {
		t.Errorf("the first user holds %d bytes and all %d; want 57 %% of the limit and at most all", first, all)
	}
	if err := l.AccountOf("ada", 0, nil).Admit(512 << 10); err != nil {
		t.Error(err)
	}
}

func TestReclaimSparesUsersWithoutContention(t *testing.T) {
	l := NewLedger(budget.New(limit))
	a := l.AccountOf("noisy", 0, nil)
	openStream(a, limit/8*5)
	_ = a.AdmitOpen(1) // its own rejection is no reason
	if _, n := l.Reclaim(); n != 0 {
		t.Error("ended the only user although the reserve is free")
	}
	_ = l.AccountOf("ada", 0, nil).Admit(limit / 4)
	if b, n := l.Reclaim(); n != 1 || b.User != a.User {
		t.Errorf("ended %d holdings of %v after a smaller user was rejected, want 1 of noisy", n, b.User)
	}
}
