// Command exchange is the suite of examples/exchange. It kills primaries under traders and
// subscribers, and then audits the feeds and the balances. ../README.md lists the checks.
//
// With the arguments "disaster DIR" or "mirror DIR" it runs the suite of that name instead, and
// with "mirror-bench DIR FLAGS" the benchmark mirror.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"strings"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/exchange"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/test/system/examples/internal/driver"
)

// replicaAddrs is the client's flag --replicas.
var replicaAddrs string

var suite = driver.Suite{
	Name:    "exchange",
	Callers: 8,
	Service: func(*driver.Process) (driver.Service, error) {
		return driver.Service{
			Tables:   exchange.Tables,
			Register: func(s grpc.ServiceRegistrar) { pb.RegisterExchangeServer(s, exchange.Service{}) },
			State:    func(ctx context.Context) any { return readState(ctx) },
		}, nil
	},
	ClientFlags: func(f *flag.FlagSet) {
		f.StringVar(&replicaAddrs, "replicas", "", "comma-separated `addresses` for the Python subscribers")
	},
	NewLoad: func(conn *grpc.ClientConn, traders int) driver.Load {
		return &load{client: pb.NewExchangeClient(conn), traders: traders, addrs: strings.Split(replicaAddrs, ",")}
	},
	Prepare: prepare,
}

func main() {
	var command string
	if len(os.Args) >= 3 {
		command = os.Args[1]
	}

	var ok bool
	var err error
	switch command {
	case "disaster":
		ok, err = runDisaster(os.Args[2])
	case "mirror":
		ok, err = runMirror(os.Args[2])
	case "mirror-bench":
		ok = true
		err = runMirrorBench(os.Args[2], os.Args[3:])
	case "serve":
		serve()
		return
	default:
		suite.Main()
		return
	}

	if err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
	if !ok || err != nil {
		os.Exit(1)
	}
}

// prepare gives each replica an address that survives its restarts, because a stock client does not
// read etcd.
func prepare(r *demo.Runner) (stop func(), err error) {
	var addrs []string
	for range r.Replicas {
		addr, err := process.FreeAddr()
		if err != nil {
			return nil, err
		}
		addrs = append(addrs, addr)
	}
	r.ReplicaArgs = func(i int) []string { return []string{"--listen", addrs[i]} }
	r.ClientArgs = append(r.ClientArgs, "--replicas", strings.Join(addrs, ","))
	r.Workload += fmt.Sprintf(" and %d Go subscribers", tradeSubscribers+depthSubscribers)
	mustResume := python() != "" && !r.NoKill
	r.Verify = demo.Verifier(func(o observations, states map[string]replicaState, _ string) demo.Verdict {
		v := verify(o, states)
		if mustResume && o.Resumed == 0 {
			v.Lost++ // a run that shows nothing must not pass
			v.Addf("no Python subscriber lost its entry replica after its first trade")
		}
		if v.Lost+v.Duplicated == 0 {
			v.Addf("%d feeds had all %d trades; Python subscribers resumed %d times", o.Feeds, len(o.Trades), o.Resumed)
		}
		return v
	})
	return nil, demo.ErrorIf(r.Scenario != "" || r.Mode != "", "this suite has no other --scenario or --mode")
}

func readState(ctx context.Context) replicaState {
	s := replicaState{Balances: map[understudy.Path]balance{}, Book: map[uint64]int64{}}
	for key, b := range exchange.Balances.Scan(ctx, "") {
		s.Balances[key] = balance{b.Available, b.Reserved}
	}
	for _, o := range exchange.Orders.Scan(ctx, understudy.Key(symbol)) {
		s.Book[o.Id] = o.Remaining
	}
	return s
}
