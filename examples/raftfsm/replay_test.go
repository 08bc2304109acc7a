package main

import (
	"context"
	"path/filepath"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestFSMIsDeterministicAndRestoreReplacesIt(t *testing.T) {
	register := func(s grpc.ServiceRegistrar) replica.Snapshotter {
		fsm, err := openStore(filepath.Join(t.TempDir(), "greeter.db")) // a file for each instance
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = fsm.(store).db.Close() }) // the file is discarded

		a := &adapter{fsm}
		helloworld.RegisterGreeterServer(s, greeter{adapter: a})
		return a
	}

	understudytest.Replay(t, register, func(ctx context.Context, conn *grpc.ClientConn) {
		for name, want := range map[string]codes.Code{"Ada": codes.OK, "Bob": codes.OK, "": codes.InvalidArgument} {
			_, err := helloworld.NewGreeterClient(conn).SayHello(ctx, &helloworld.HelloRequest{Name: name})
			if status.Code(err) != want {
				t.Errorf("SayHello(%q) = %v, want %v", name, err, want)
			}
		}
	})
}
