// Command raftfsm is a greeter that has moved from hashicorp/raft, and has kept its FSM over bbolt.
// The FSM is in store.go. adapter.go fits any FSM, so copy it. See docs/guides/move-from-raft.md.
//
//	echo '{"Ada": 41}' >old.snap
//	go run . -dev -data greeter.db -import old.snap
package main

import (
	"context"
	"flag"
	"fmt"
	"os"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
)

type greeter struct {
	helloworld.UnimplementedGreeterServer
	*adapter
}

// SayHello increments the count of the request's name.
func (g greeter) SayHello(ctx context.Context, req *helloworld.HelloRequest) (*helloworld.HelloReply, error) {
	result := g.apply(ctx, []byte(req.GetName()))
	if err, ok := result.(error); ok {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	return &helloworld.HelloReply{Message: fmt.Sprintf("Hello %s, greeting %d", req.GetName(), result)}, nil
}

func main() { serve(openStore) }

func serve(open func(path string) (raft.FSM, error)) {
	data := flag.String("data", "greeter.db", "this replica's bbolt `file`")
	old := flag.String("import", "", "a snapshot `file` of the Raft service, with which a new group starts")

	a := new(adapter)
	server.Main("greeter", replica.State(a), func(s grpc.ServiceRegistrar) {
		// Main has parsed the flags, and the replica has not started yet.
		var err error
		a.fsm, err = open(*data)
		if err == nil && *old != "" {
			err = importFile(a.fsm, *old)
		}
		if err != nil {
			// Main logs the output of package log at INFO, which -log-level may hide.
			fmt.Fprintln(os.Stderr, "open the store:", err)
			os.Exit(1)
		}

		helloworld.RegisterGreeterServer(s, greeter{adapter: a})
	})
}

// importFile loads a snapshot of the Raft service. If the group already exists, the replica then
// replaces that state with the group's.
func importFile(fsm raft.FSM, path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()

	return fsm.Restore(file)
}
