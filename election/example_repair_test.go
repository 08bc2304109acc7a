package election_test

import (
	"context"
	"fmt"
	"log"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
)

// A restored store lists an evicted replica as in sync. Repair writes the latest record back.
func ExampleElection_repair() {
	a := election.Member{Name: "a", Incarnation: 1}
	b := election.Member{Name: "b", Incarnation: 1}
	store := memory.NewStore()
	store.Tamper("greeter", func(s *election.State) {
		s.Group.ID = 1
		s.Primary = a
		s.Epoch = 2
		s.InSyncRevision = 2
		s.InSync = []election.Member{a, b}
	})

	stale := store.State("greeter")
	latest := stale
	latest.Revision = 10
	latest.InSync = []election.Member{a}
	if err := store.Client("greeter").Repair(context.Background(), stale, latest); err != nil {
		log.Fatal(err)
	}
	repaired := store.State("greeter")
	fmt.Println(repaired.InSync, "epoch", repaired.Epoch, "in-sync revision", repaired.InSyncRevision)
	// Output: [a#1] epoch 2 in-sync revision 11
}
