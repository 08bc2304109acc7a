package election_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"

	"github.com/understudy-rpc/understudy/election"
)

// A program creates a Store to choose the etcd client that it uses. Dial connects and
// authenticates lazily, so it succeeds even if etcd is not running yet.
func Example() {
	client, err := election.Dial([]string{"127.0.0.1:2379"}, &tls.Config{}, "greeter", "secret")
	if err != nil {
		fmt.Println(err)
		return
	}
	defer client.Close()

	store := election.NewEtcdStore(client, election.WithPrefix("/shop/"))
	_ = store // pass it to replica.WithStore, and to transport.WithStore in clients
	fmt.Println(client.Endpoints())
	// Output: [127.0.0.1:2379]
}

// These are the steps with which the library starts a replica: it registers, and tries to create
// the group. This example needs a running etcd.
func ExampleElection() {
	ctx := context.Background()
	client, err := election.Dial([]string{"127.0.0.1:2379"}, nil, "", "")
	if err != nil {
		fmt.Println(err)
		return
	}
	defer client.Close()

	e := election.NewEtcdStore(client).Open("greeter", election.Config{})
	me := election.Replica{
		Member: election.Member{Name: "host-1", Incarnation: rand.Uint64() | 1},
		Addr:   "host-1:7000", PeerAddr: "host-1:7001",
	}
	self, err := e.Register(ctx, me, election.Member{})
	if err != nil { // a *NameTakenError until a crashed predecessor's lease expires
		fmt.Println(err)
		return
	}
	defer self.Close(ctx)

	epoch, err := e.Create(ctx, election.Group{ID: rand.Uint64() | 1, Level: "stable"}, self)
	switch {
	case err == nil:
		fmt.Println("primary of a new group in epoch", epoch)
	case errors.Is(err, election.ErrExists):
		fmt.Println("join the group")
	case election.IsUnknown(err):
		fmt.Println("outcome unknown; call Read to find the primary")
	}
}

func ExampleDial() {
	_, err := election.Dial([]string{"127.0.0.1:2379"}, nil, "greeter", "")
	fmt.Println(err)
	// Output: election: dial: etcd username and password must be set together
}

func ExampleValidName() {
	fmt.Println(election.ValidName("replica-1"))
	fmt.Println(election.ValidName("eu/replica-1"))
	// Output:
	// <nil>
	// election: invalid name: contains '/'
}

func ExampleParseEntryID() {
	fmt.Println(election.ParseEntryID("call-42-9f3a61c0"))
	// Output: 42 <nil>
}

// Connections with equal arguments share one etcd client. Like Dial, Connect does not need etcd
// to be running.
func ExampleConnect() {
	conn, err := election.Connect([]string{"127.0.0.1:2379"}, nil, "", "")
	if err != nil {
		fmt.Println(err)
		return
	}
	defer conn.Close()

	_ = conn.Open("greeter", election.Config{}) // or pass conn to replica.WithStore
	fmt.Println(conn.SetEndpoints([]string{"127.0.0.2:2379"}))
	// Output: <nil>
}
