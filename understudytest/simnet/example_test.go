package simnet_test

import (
	"context"
	"fmt"
	"log"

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
