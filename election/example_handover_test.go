package election_test

import (
	"context"
	"fmt"
	"log"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
)

// The primary adds a backup to the in-sync set and hands over to it. A watch observes the result.
func ExampleElection_handover() {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	check := func(err error) {
		if err != nil {
			log.Fatal(err)
		}
	}
	e := memory.NewStore().Client("greeter") // in production: election.NewEtcd
	a := election.Member{Name: "a", Incarnation: 1}
	b := election.Member{Name: "b", Incarnation: 1}
	primary, err := e.Register(ctx, election.Replica{Member: a, Addr: "a:7000"}, election.Member{})
	check(err)
	_, err = e.Register(ctx, election.Replica{Member: b, Addr: "b:7000"}, election.Member{})
	check(err)
	epoch, err := e.Create(ctx, election.Group{ID: 1}, primary)
	check(err)
	check(e.AddInSync(ctx, epoch, b))

	seen, err := e.Read(ctx)
	check(err)
	_, err = e.Handover(ctx, seen, b, 42, false, election.Group{})
	check(err)

	state := <-e.Watch(ctx)
	fmt.Println(state.Primary, "continues at order number", state.FirstOrderNum)
	// Output: b#1 continues at order number 42
}
