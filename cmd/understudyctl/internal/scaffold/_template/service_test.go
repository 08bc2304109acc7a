package main

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/understudytest"

	"{{.Path}}/pb"
)

// options match those of main.
var options = []understudytest.Option{understudytest.Tables(declarations...), understudytest.OrdinaryHandlers()}

// A unit test runs one real replica in this process, in fake time.
func TestEachNameHasItsOwnCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		unit := understudytest.NewUnit(t, register, options...)
		client := pb.NewGreeterClient(unit.Dial("client"))

		wantHello(t.Context(), t, client, "Ada", "Hello Ada, greeting 1")
		wantHello(t.Context(), t, client, "Ada", "Hello Ada, greeting 2")
		wantHello(t.Context(), t, client, "Bob", "Hello Bob, greeting 1")
	})
}

// A failover test runs three replicas, on a simulated network.
func TestCountAndStreamSurviveFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := understudytest.New(t, 3, register, options...)
		client := pb.NewGreeterClient(cluster.Dial("client"))
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		wantHello(ctx, t, client, "Ada", "Hello Ada, greeting 1")
		stream, err := client.WatchGreetings(ctx, &pb.WatchGreetingsRequest{Name: "Ada"})
		if err != nil {
			t.Fatal(err)
		}
		wantGreeting(t, stream, "Hello Ada, greeting 1")

		cluster.Kill(cluster.Primary())

		wantHello(ctx, t, client, "Ada", "Hello Ada, greeting 2")
		wantGreeting(t, stream, "Hello Ada, greeting 2")
	})
}

func wantHello(ctx context.Context, t *testing.T, client pb.GreeterClient, name, want string) {
	t.Helper()
	resp, err := client.SayHello(ctx, &pb.SayHelloRequest{Name: name})
	if err != nil || resp.Message != want {
		t.Fatalf("SayHello(%s) = %v, %v; want %q", name, resp, err, want)
	}
}

func wantGreeting(t *testing.T, stream pb.Greeter_WatchGreetingsClient, want string) {
	t.Helper()
	greeting, err := stream.Recv()
	if err != nil || greeting.Message != want {
		t.Fatalf("Recv() = %v, %v; want %q", greeting, err, want)
	}
}
