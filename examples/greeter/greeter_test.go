package main

import (
	"context"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/understudytest"
)

func register(s grpc.ServiceRegistrar) {
	helloworld.RegisterGreeterServer(s, greeter{})
}

func TestGreeterSurvives(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, register, understudytest.Tables(counts))
		client := helloworld.NewGreeterClient(c.Dial("client"))
		for n, want := range []string{"Hello Ada, greeting 1", "Hello Ada, greeting 2"} {
			reply, err := client.SayHello(t.Context(), &helloworld.HelloRequest{Name: "Ada"})
			if err != nil || reply.GetMessage() != want {
				t.Errorf("call %d: %q, %v", n, reply.GetMessage(), err)
			}
			c.Kill(c.Primary())
		}
	})
}

func TestSayHelloCountsEachName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := understudytest.NewUnit(t, register, understudytest.Tables(counts))
		client := helloworld.NewGreeterClient(u.Dial("client"))
		for _, name := range []string{"ann", "ben", "ann"} {
			if _, err := client.SayHello(t.Context(), &helloworld.HelloRequest{Name: name}); err != nil {
				t.Fatal(err)
			}
		}
		for name, want := range map[string]uint64{"ann": 2, "ben": 1} {
			if got, _ := counts.Get(u.Context(), understudy.Key(name)); got.Value != want {
				t.Errorf("count of %s = %d, want %d", name, got.Value, want)
			}
		}
	})
}

func TestGreeterIsDeterministic(t *testing.T) {
	understudytest.Replay(t, register, func(ctx context.Context, conn *grpc.ClientConn) {
		for name, want := range map[string]codes.Code{"ann": codes.OK, "ben": codes.OK, "": codes.InvalidArgument} {
			_, err := helloworld.NewGreeterClient(conn).SayHello(ctx, &helloworld.HelloRequest{Name: name})
			if status.Code(err) != want {
				t.Errorf("SayHello(%q) = %v, want %v", name, err, want)
			}
		}
	}, understudytest.Tables(counts))
}
