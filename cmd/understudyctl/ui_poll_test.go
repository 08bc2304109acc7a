package main

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
)

// hangingStore never answers for the group "hung".
type hangingStore struct{ election.Store }

func (s hangingStore) Open(name string, c election.Config) election.Election {
	if name == "hung" {
		return hangingElection{s.Store.Open(name, c)}
	}
	return s.Store.Open(name, c)
}

type hangingElection struct{ election.Election }

func (hangingElection) Read(ctx context.Context) (election.State, error) {
	<-ctx.Done()
	return election.State{}, ctx.Err()
}

func TestHungGroupAgesOnlyItsOwnData(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := &cluster{globalFlags: &globalFlags{timeout: pageTimeout}, groups: hangingStore{memory.NewStore()}}
		p := newPoller(c, []string{"hung", "quick"})

		// The page polls once a second, and accepts data for 4 s from the start of its request.
		const interval, maxAge = time.Second, 4 * time.Second
		ticks := time.Tick(interval)
		for range 20 {
			began := time.Now()
			groups := p.poll(t.Context(), "").Groups
			if took := time.Since(began); took > pageMaxWait || groups[1].Age > pageMaxWait {
				t.Errorf("the poll took %v, and the quick group's data is %v old", took, groups[1].Age)
			}
			if groups[0].Age+interval >= maxAge {
				t.Errorf("the hung group's data is %v old, and expires before the next poll", groups[0].Age)
			}
			<-ticks
		}
	})
}

func TestPageQueriesOnlyTheNamedGroups(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := &cluster{globalFlags: &globalFlags{timeout: pageTimeout}, groups: hangingStore{memory.NewStore()}}
		groups := newPoller(c, []string{"bank"}).poll(t.Context(), "hung").Groups
		if g := groups[1]; g.Listed || !strings.Contains(g.Notices[0].Text, `does not show the group "hung"`) {
			t.Errorf("got %+v, want a refusal", g)
		}
	})
}
