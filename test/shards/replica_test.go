//go:build unix

package shards

import (
	"context"
	"log"
	"net"
	"os"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

type (
	request     = typepb.Field // Name is the key, and DefaultValue the argument
	fillRequest = typepb.Type  // Oneofs are the keys, and Name is the size of each row
	row         = wrapperspb.StringValue
)

const (
	methodAppend, methodPut = "/test.Lists/Append", "/test.Lists/Put"
	methodGet, methodFill   = "/test.Lists/Get", "/test.Lists/Fill"
)

var rows = understudy.NewTable[*row]("rows")

type lists struct{}

var listsDesc = testservice.Describe("test.Lists",
	// Append adds a word to the row, and returns the number of words.
	testservice.Unary("Append", func(_ lists, ctx context.Context, r *request) (*row, error) {
		list, _ := rows.Get(ctx, r.GetName())
		list.Value += r.GetDefaultValue() + " "
		rows.Put(ctx, r.GetName(), list)
		return wrapperspb.String(strconv.Itoa(strings.Count(list.Value, " "))), nil
	}),
	testservice.Unary("Put", func(_ lists, ctx context.Context, r *request) (*row, error) {
		rows.Put(ctx, r.GetName(), wrapperspb.String(r.GetDefaultValue()))
		return new(row), nil
	}),
	testservice.Unary("Get", func(_ lists, ctx context.Context, r *request) (*row, error) {
		list, _ := rows.Get(ctx, r.GetName())
		return list, nil
	}).ReadOnly(),
	testservice.Unary("Fill", func(_ lists, ctx context.Context, r *fillRequest) (*row, error) {
		size, err := strconv.Atoi(r.GetName())
		for _, key := range r.GetOneofs() {
			rows.Put(ctx, key, wrapperspb.String(strings.Repeat("x", size)))
		}
		return new(row), err
	}))

// A command asks a replica's process for its usage.
type command struct{ CollectGarbage bool }

func (command) String() string { return "usage" }

type usage struct {
	CPU  time.Duration
	Heap uint64 // bytes in live objects, after CollectGarbage
}

func cpuTime() time.Duration {
	var r syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &r)
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// runReplica is the main function of a replica's process. It returns when stdin is closed.
func runReplica(target, shard, name string) {
	ctx := context.Background()
	opts := []replica.Option{replica.WithName(name),
		replica.WithPeerListener(listen(), nil, nil), replica.WithKey(methodFill, "oneofs")}
	for _, method := range []string{methodAppend, methodPut, methodGet} {
		opts = append(opts, replica.WithKey(method, "name"))
	}
	if shard != "" {
		opts = append(opts, replica.WithShard(shard))
	}
	r, err := replica.New(ctx, target, replica.Tables(rows), opts...)
	if err != nil {
		log.Fatal(err)
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(&listsDesc, lists{})
	go func() { log.Fatal(r.Serve(ctx, s, listen())) }()
	link := process.NewLink[command, usage](os.Stdout)
	_ = link.Serve(ctx, os.Stdin, func(_ context.Context, c command) (usage, error) {
		var m runtime.MemStats
		if c.CollectGarbage {
			runtime.GC()
			runtime.GC() // the first collection only moves pooled objects
			runtime.ReadMemStats(&m)
		}
		return usage{cpuTime(), m.HeapAlloc}, nil
	})
}

func listen() net.Listener {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	return lis
}
