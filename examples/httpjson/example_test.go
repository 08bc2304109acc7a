package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"strings"

	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
)

// An HTTP client repeats a call with the same Idempotency-Key, and receives the stored reply.
func Example() {
	ctx, stop := context.WithCancel(context.Background())
	lis := mustListen("127.0.0.1:0")
	served := make(chan error)
	c := server.Config{Config: client.Config{Dev: true}, Service: "httpjson", Listen: "127.0.0.1:0"}
	go func() { served <- serve(ctx, c, lis) }()

	url := "http://" + lis.Addr().String() + "/helloworld.Greeter/SayHello"
	post(url, "first", `{"name": "Ada"}`)
	post(url, "first", `{ "name":"Ada" }`)
	post(url, "second", `{"name": "Ada"}`)
	post(url, "second", `{"name": "Bob"}`)

	stop()
	if err := <-served; err != nil {
		fmt.Println(err)
	}
	// Output:
	// 200 replayed=[] Hello Ada, greeting 1
	// 200 replayed=[true] Hello Ada, greeting 1
	// 200 replayed=[] Hello Ada, greeting 2
	// 400 replayed=[] understudy: the idempotency key was already used for another request
}

func post(url, key, body string) {
	req, err := http.NewRequest(http.MethodPost, url, strings.NewReader(body))
	if err != nil {
		log.Fatal(err)
	}
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("Connect-Protocol-Version", "1")
	req.Header.Set("Idempotency-Key", key)
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		log.Fatal(err)
	}
	defer resp.Body.Close()
	var reply struct{ Message string }
	if err := json.NewDecoder(resp.Body).Decode(&reply); err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%d replayed=%v %s\n", resp.StatusCode, resp.Header["Trailer-Idempotent-Replayed"], reply.Message)
}
