//go:build unix

package shards

import (
	"context"
	"flag"
	"fmt"
	"log"
	"net"
	"os"
	"os/signal"
	"path/filepath"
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
	"github.com/understudy-rpc/understudy/journal/disk"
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
	methodAnnotate          = "/test.Lists/Annotate"
)

var rows, notes = understudy.NewTable[*row]("rows"), understudy.NewTable[*row]("notes")

type lists struct{}

// annotate is the method that release 2 adds, with the table notes.
var annotate = testservice.Unary("Annotate", func(_ lists, ctx context.Context, r *request) (*row, error) {
	notes.Put(ctx, understudy.Path(r.GetName()), wrapperspb.String(r.GetDefaultValue()))
	return new(row), nil
})

var listsMethods = []testservice.Method{
	// Append adds a word to the row, and returns the number of words.
	testservice.Unary("Append", func(_ lists, ctx context.Context, r *request) (*row, error) {
		list, _ := rows.Get(ctx, understudy.Path(r.GetName()))
		list.Value += r.GetDefaultValue() + " "
		rows.Put(ctx, understudy.Path(r.GetName()), list)
		return wrapperspb.String(strconv.Itoa(strings.Count(list.Value, " "))), nil
	}),
	testservice.Unary("Put", func(_ lists, ctx context.Context, r *request) (*row, error) {
		rows.Put(ctx, understudy.Path(r.GetName()), wrapperspb.String(r.GetDefaultValue()))
		return new(row), nil
	}),
	testservice.Unary("Get", func(_ lists, ctx context.Context, r *request) (*row, error) {
		list, _ := rows.Get(ctx, understudy.Path(r.GetName()))
		return list, nil
	}).ReadOnly(),
	testservice.Unary("Fill", func(_ lists, ctx context.Context, r *fillRequest) (*row, error) {
		size, err := strconv.Atoi(r.GetName())
		for _, key := range r.GetOneofs() {
			rows.Put(ctx, understudy.Path(key), wrapperspb.String(strings.Repeat("x", size)))
		}
		return new(row), err
	}),
}

// A command asks a replica's process for its usage.
type command struct{ CollectGarbage bool }

func (command) String() string { return "usage" }

type usage struct {
	CPU        time.Duration
	Heap       uint64 // bytes in live objects, after CollectGarbage
	Stacks     uint64 // bytes, after CollectGarbage
	Goroutines int
	// The remaining fields are 0 without Linux's /proc.
	Resident, Private int // bytes in memory; Private excludes the pages of the executable
	Sockets           int
}

// readUsage returns the usage of this process.
func readUsage(c command) usage {
	u := usage{CPU: cpuTime(), Goroutines: runtime.NumGoroutine()}
	var size, shared int
	statm, _ := os.ReadFile("/proc/self/statm")
	_, _ = fmt.Sscan(string(statm), &size, &u.Resident, &shared)
	u.Resident, u.Private = u.Resident*os.Getpagesize(), (u.Resident-shared)*os.Getpagesize()
	files, _ := filepath.Glob("/proc/self/fd/*")
	for _, file := range files {
		if target, _ := os.Readlink(file); strings.HasPrefix(target, "socket:") {
			u.Sockets++
		}
	}
	if c.CollectGarbage {
		var m runtime.MemStats
		runtime.GC()
		runtime.GC() // the first collection only moves pooled objects
		runtime.ReadMemStats(&m)
		u.Heap = m.HeapAlloc
		u.Stacks = m.StackInuse
	}
	return u
}

func cpuTime() time.Duration {
	var r syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &r)
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// runReplica is the main function of a replica's process. It stops gracefully on SIGTERM, and exits
// when stdin is closed.
func runReplica(args []string) {
	flags := flag.NewFlagSet("replica", flag.ExitOnError)
	target := flags.String("target", "", "")
	shard := flags.String("shard", "", "")
	name := flags.String("name", "", "")
	release := flags.Int("release", 1, "")
	dir := flags.String("journal", "", "")
	_ = flags.Parse(args)

	kind := replica.Tables(rows)
	methods := listsMethods
	opts := []replica.Option{replica.WithName(*name), replica.WithVersion(strconv.Itoa(*release)),
		replica.WithPeerListener(listen(), nil, nil), replica.WithKey(methodFill, "oneofs..."),
		replica.WithDeterministic()}
	for _, method := range []string{methodAppend, methodPut, methodGet} {
		opts = append(opts, replica.WithKey(method, "name..."))
	}
	if *release == 2 {
		kind = replica.Tables(rows, notes)
		methods = append(methods, annotate)
		opts = append(opts, replica.WithCompatibleVersions("1"), replica.WithKey(methodAnnotate, "name..."))
	}
	if *shard != "" {
		opts = append(opts, replica.WithShard(*shard))
	}
	if *dir != "" {
		j, err := disk.Open(*dir, disk.Sync)
		if err != nil {
			log.Fatal(err)
		}
		defer j.Close()
		opts = append(opts, replica.WithJournal(j), replica.WithoutBootstrap(),
			replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous))
	}
	r, err := replica.New(context.Background(), *target, kind, opts...)
	if err != nil {
		log.Fatal(err)
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	r.Registrar(s).RegisterService(new(testservice.Describe("test.Lists", methods...)), lists{})
	go func() {
		_ = process.NewLink[command, usage](os.Stdout).Serve(context.Background(), os.Stdin,
			func(_ context.Context, c command) (usage, error) { return readUsage(c), nil })
		os.Exit(0)
	}()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if err := r.Serve(ctx, s, listen()); err != nil {
		log.Fatal(err)
	}
}

func listen() net.Listener {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	return lis
}
