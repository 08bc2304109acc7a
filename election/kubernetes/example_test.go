package kubernetes_test

import (
	"context"
	"fmt"
	"log"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/kubernetes"
)

// This example creates a group by hand. A service passes the store to replica.WithStore and
// transport.WithStore instead; see examples/kubernetes.
func ExampleNew() {
	ctx := context.Background()
	store, err := kubernetes.New(kubernetes.FakeConfig(), "shop") // in a pod: kubernetes.Connect("")
	if err != nil {
		log.Fatal(err)
	}
	defer store.Close()

	bank := store.Open("bank", election.Config{})
	me := election.Replica{Member: election.Member{Name: "bank-0", Incarnation: 1}, Addr: "bank-0.bank:8443"}
	self, err := bank.Register(ctx, me, election.Member{})
	if err != nil {
		log.Fatal(err)
	}
	defer self.Close(ctx)
	if _, err := bank.Create(ctx, election.Group{ID: 1}, self); err != nil {
		log.Fatal(err)
	}
	fmt.Println(store.ListGroups(ctx))
	// Output: [bank] <nil>
}
