package simnet_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func ExampleNetwork_Refuse() {
	network := simnet.New()
	lis, err := network.Listen("server")
	if err != nil {
		log.Fatal(err)
	}
	network.Refuse(simnet.Link{From: "client", To: "server"})
	_, err = network.Dialer("client")(context.Background(), lis.Addr().String())
	fmt.Println(err)
	// Output: dial sim server:1: connection refused
}

func ExampleNetwork_ResetEnd() {
	network := simnet.New()
	lis, err := network.Listen("server")
	if err != nil {
		log.Fatal(err)
	}
	conn, err := network.Dialer("client")(context.Background(), lis.Addr().String())
	if err != nil {
		log.Fatal(err)
	}
	network.ResetEnd("client", "server")
	_, err = conn.Read(make([]byte, 1))
	fmt.Println(err)
	// Output: use of closed network connection
}

func ExampleNetwork_Partition() {
	network := simnet.New()
	link := simnet.Link{From: "client", To: "server"}
	lis, err := network.Listen("server")
	if err != nil {
		log.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Millisecond)
	defer cancel()
	network.Partition(link)
	_, err = network.Dialer("client")(ctx, lis.Addr().String())
	fmt.Println("partitioned:", err)

	network.Heal(link)
	_, err = network.Dialer("client")(context.Background(), lis.Addr().String())
	fmt.Println("healed:", err)
	// Output:
	// partitioned: context deadline exceeded
	// healed: <nil>
}
