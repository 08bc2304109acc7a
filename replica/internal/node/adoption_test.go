package node

import (
	"context"
	"errors"
	"testing"

	"github.com/understudy-rpc/understudy/election"
)

// deregisteredStore is a store in which the adopted peer has deregistered. Its first read fails.
type deregisteredStore struct {
	election.Election
	inSync election.Member
	reads  int
}

func (*deregisteredStore) AddInSync(context.Context, uint64, election.Member) error {
	return election.ErrNotRegistered
}

func (s *deregisteredStore) Read(context.Context) (view election.State, err error) {
	s.reads++
	if s.reads == 1 {
		return view, errors.New("etcd is unavailable")
	}

	view.Epoch = 2
	view.InSync = []election.Member{s.inSync}
	return view, nil
}

func TestAdoptionOfADeregisteredPeerFollowsTheRecord(t *testing.T) {
	t.Parallel()
	former := election.Member{Name: "a", Incarnation: 1}
	restarted := election.Member{Name: "a", Incarnation: 2}
	for listed, want := range map[election.Member]error{former: election.ErrNotRegistered, restarted: nil} {
		store := &deregisteredStore{inSync: listed}
		err := resolveAdoption(t.Context(), store, 2, restarted, func() error { return nil })
		if !errors.Is(err, want) {
			t.Errorf("the store lists %v: resolveAdoption() = %v, want %v", listed, err, want)
		}
	}
}
