package understudy_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"sync"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/timestamppb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

var visits = understudy.NewTable[*wrapperspb.Int64Value]("visits")

// An error rolls back the call's writes.
func ExampleTable() {
	call, stop := serveTable(func(ctx context.Context, name string) error {
		count, _ := visits.Get(ctx, understudy.Key(name))
		count.Value++
		visits.Put(ctx, understudy.Key(name), count)
		if count.Value > 1 {
			return status.Errorf(codes.AlreadyExists, "visit %d", count.Value)
		}
		return nil
	})
	defer stop()
	for range 3 {
		fmt.Println(call("ada"))
	}
	// Output:
	// <nil>
	// rpc error: code = AlreadyExists desc = visit 2
	// rpc error: code = AlreadyExists desc = visit 2
}

// A call may use the rows below its key, and lists them in order.
func ExampleTable_Scan() {
	call, stop := serveTable(func(ctx context.Context, user string) error {
		for _, day := range []int{10, 9, 11} {
			visits.Put(ctx, understudy.Key(user, day), wrapperspb.Int64(int64(day)))
		}
		for key := range visits.Scan(ctx, understudy.Key(user), understudy.After(understudy.Key(user, 9))) {
			fmt.Println(key)
		}
		return nil
	}, replica.WithKey(testpb.TestService_Ping_FullMethodName, "value"))
	defer stop()
	must(call("ada"))
	// Output:
	// ada/00000000000000000010
	// ada/00000000000000000011
}

// Any string is one name, also in a key option, which can join fields as Key does.
func ExampleKey() {
	call, stop := serveTable(func(ctx context.Context, user string) error {
		key := understudy.Key(user, 0)
		visits.Put(ctx, key, wrapperspb.Int64(1))
		fmt.Println(key)
		return nil
	}, replica.WithKey(testpb.TestService_Ping_FullMethodName, "value/sleep_time_ms"))
	defer stop()
	must(call("ada"))
	must(call("ada/other"))
	fmt.Println(status.Convert(call("")).Message())
	// Output:
	// ada/00000000000000000000
	// ada.~other/00000000000000000000
	// understudy: invalid key in "value/sleep_time_ms": a name is empty
}

// A key can be a part of a longer key. A string is always a name, unless it is converted.
func ExamplePath() {
	home := understudy.Key("homes", "ada")
	file := "notes/todo"

	fmt.Println(understudy.Key(home, file))
	fmt.Println(understudy.Key(home, understudy.Path(file)))
	// Output:
	// homes/ada/notes.~todo
	// homes/ada/notes/todo
}

func ExampleSplitKey() {
	fmt.Printf("%q\n", understudy.SplitKey(understudy.Key("markets", "BTC/USD")))
	// Output: ["markets" "BTC/USD"]
}

var mostVisited = understudy.NewIndex(visits, 1, "-value")

// An index sorts the rows below a key by their fields.
func ExampleIndex() {
	call, stop := serveTable(func(ctx context.Context, user string) error {
		for page, count := range map[string]int64{"home": 7, "help": 1, "cart": 30} {
			visits.Put(ctx, understudy.Key(user, page), wrapperspb.Int64(count))
		}
		for key, count := range mostVisited.Scan(ctx, understudy.Key(user), understudy.Before(1)) {
			fmt.Println(key, count.Value)
		}
		return nil
	}, replica.WithKey(testpb.TestService_Ping_FullMethodName, "value"))
	defer stop()
	must(call("ada"))
	// Output:
	// ada/cart 30
	// ada/home 7
}

// A scan resumes after the values and the key of its last row, even if another row has those
// values.
func ExampleAfter() {
	call, stop := serveTable(func(ctx context.Context, user string) error {
		for page, count := range map[string]int64{"home": 7, "help": 1, "cart": 30, "news": 7} {
			visits.Put(ctx, understudy.Key(user, page), wrapperspb.Int64(count))
		}
		last := understudy.Key(user, "home")
		for key, count := range mostVisited.Scan(ctx, understudy.Key(user), understudy.After(7, last)) {
			fmt.Println(key, count.Value)
		}
		return nil
	}, replica.WithKey(testpb.TestService_Ping_FullMethodName, "value"))
	defer stop()
	must(call("ada"))
	// Output:
	// ada/news 7
	// ada/help 1
}

// With a key option, a handler that waits blocks only its own key.
func ExampleTable_keys() {
	waiting := make(chan struct{})
	proceed := make(chan struct{})
	call, stop := serveTable(func(ctx context.Context, name string) error {
		visits.Put(ctx, understudy.Key(name), wrapperspb.Int64(1))
		_, err := understudy.SideEffect(ctx, "wait", func(context.Context) ([]byte, error) {
			if name == "slow" {
				close(waiting)
				<-proceed
			}
			return nil, nil
		})
		return err
	}, replica.WithKey(testpb.TestService_Ping_FullMethodName, "value"))
	defer stop()

	var wg sync.WaitGroup
	wg.Go(func() { fmt.Println("slow:", call("slow")) })
	<-waiting
	fmt.Println("fast:", call("fast"))
	close(proceed)
	wg.Wait()
	// Output:
	// fast: <nil>
	// slow: <nil>
}

// An ordered stream can wait for a change of its key's rows.
func ExampleTable_stream() {
	// Each call counts a visit, and waits for a second visitor with the same key.
	meet := func(_ any, stream grpc.ServerStream) error {
		ctx := stream.Context()
		req := new(testpb.PingListRequest)
		if err := stream.RecvMsg(req); err != nil {
			return err
		}
		count, _ := visits.Get(ctx, understudy.Key(req.Value))
		visits.Put(ctx, understudy.Key(req.Value), wrapperspb.Int64(count.Value+1))
		if err := understudy.Wait(ctx, understudy.NoTimeout, func() bool {
			count, _ = visits.Get(ctx, understudy.Key(req.Value))
			return count.Value >= 2
		}); err != nil {
			return err
		}
		return stream.SendMsg(&testpb.PingListResponse{Counter: int32(count.Value)})
	}
	desc := grpc.ServiceDesc{ServiceName: testpb.TestService_ServiceDesc.ServiceName,
		Streams: []grpc.StreamDesc{{StreamName: "PingList", ServerStreams: true, Handler: meet}}}
	g := group{etcd: memory.NewStore(), register: func(s grpc.ServiceRegistrar) { s.RegisterService(&desc, nil) }}
	const method = testpb.TestService_PingList_FullMethodName
	defer g.joinWith("alone", replica.Tables(visits), replica.WithOrdered(method), replica.WithKey(method, "value"))()
	conn := g.dial()
	defer conn.Close()

	var streams []testpb.TestService_PingListClient
	for range 2 {
		stream, err := testpb.NewTestServiceClient(conn).PingList(context.Background(),
			&testpb.PingListRequest{Value: "lobby"})
		must(err)
		streams = append(streams, stream)
	}
	for _, stream := range streams {
		reply, err := stream.Recv()
		fmt.Println(reply.GetCounter(), err)
	}
	// Output:
	// 2 <nil>
	// 2 <nil>
}

// serveTable runs one replica with the table visits, whose method Ping calls handle.
func serveTable(handle func(context.Context, string) error, opts ...replica.Option) (func(string) error, func()) {
	desc := testservice.Describe(testpb.TestService_ServiceDesc.ServiceName, testservice.Unary("Ping",
		func(_ any, ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
			return new(testpb.PingResponse), handle(ctx, req.GetValue())
		}))
	g := group{etcd: memory.NewStore(),
		register: func(s grpc.ServiceRegistrar) { s.RegisterService(&desc, struct{}{}) }}
	stopReplica := g.joinWith("alone", replica.Tables(visits, mostVisited, emails, byAddress, byLength, perSection),
		opts...)
	conn := g.dial()
	call := func(value string) error {
		_, err := testpb.NewTestServiceClient(conn).Ping(context.Background(), &testpb.PingRequest{Value: value})
		return err
	}
	return call, func() {
		must(conn.Close())
		stopReplica()
	}
}

// A topic and a subscription get keys below that of their project. A method with the key option
// "name:{project=projects/*}/**" may use both rows, and they stay in one shard.
func ExampleResourceKey() {
	const resource = "{project=projects/*}/{resource=*/*}"
	topic := understudy.ResourceKey(resource, "projects/shop/topics/orders")
	subscription := understudy.ResourceKey(resource, "projects/shop/subscriptions/billing")

	fmt.Printf("%q\n", understudy.SplitKey(topic))
	fmt.Printf("%q\n", understudy.SplitKey(subscription))
	fmt.Println(topic == understudy.Key("projects/shop", "topics/orders"))
	// Output:
	// ["projects/shop" "topics/orders"]
	// ["projects/shop" "subscriptions/billing"]
	// true
}

// The second release renames a table. It converts the rows once the first release has stopped.
func ExampleMigration() {
	pageViews := understudy.NewTable[*wrapperspb.Int64Value]("page-views")
	rename := understudy.NewMigration("rename-visits")
	move := func(ctx context.Context, key understudy.Path, n *wrapperspb.Int64Value) error {
		pageViews.Put(ctx, key, n)
		visits.Delete(ctx, key)
		return nil
	}

	first := serviceOf(func(ctx context.Context, page string) string {
		n, _ := visits.Get(ctx, understudy.Key(page))
		visits.Put(ctx, understudy.Key(page), wrapperspb.Int64(n.Value+1))
		return fmt.Sprint(n.Value+1, " visits")
	})
	second := serviceOf(func(ctx context.Context, page string) string {
		if !rename.Done(ctx) { // a real service would serve both forms
			return "migrating"
		}
		n, _ := pageViews.Get(ctx, understudy.Key(page))
		return fmt.Sprint(n.Value, " page views")
	})

	g := group{etcd: memory.NewStore(), register: first}
	stopFirst := g.joinWith("a", replica.Tables(visits))
	conn := g.dial()
	defer conn.Close()
	call := func() string {
		resp, err := testpb.NewTestServiceClient(conn).Ping(context.Background(), &testpb.PingRequest{Value: "home"})
		must(err)
		return resp.Value
	}
	fmt.Println(call())

	g.register = second
	defer g.joinWith("b", replica.Tables(visits, pageViews, visits.Migrate(rename, move)))()
	stopFirst()
	for call() == "migrating" {
		time.Sleep(10 * time.Millisecond)
	}
	fmt.Println(call())
	// Output:
	// 1 visits
	// 1 page views
}

// pinger replies to Ping with the result of a function.
type pinger struct {
	testpb.UnimplementedTestServiceServer
	reply func(ctx context.Context, value string) string
}

func (p pinger) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	return &testpb.PingResponse{Value: p.reply(ctx, req.Value)}, nil
}

func serviceOf(reply func(context.Context, string) string) func(grpc.ServiceRegistrar) {
	return func(s grpc.ServiceRegistrar) {
		testpb.RegisterTestServiceServer(testservice.UnaryOnly(s), pinger{reply: reply})
	}
}

var (
	locks    = understudy.NewTable[*wrapperspb.StringValue]("locks") // the holder of each lock
	lockEnd  = understudy.NewLeaseTimer("lock-end")
	jobs     = understudy.NewTable[*timestamppb.Timestamp]("jobs") // the start of each job
	jobStart = understudy.NewTimer("job-start")
	imported = understudy.NewTable[*wrapperspb.BytesValue]("imported") // the checksum of each batch
)

// firstTerm must outlast the import, the check and the restart of the clients.
const firstTerm = 30 * time.Minute

// A batch is a part of the old service's state. A real service declares it in its .proto file.
type batch struct {
	Number uint64 // 1, 2, 3 and so on
	Locks  []oldLock
	Jobs   []oldJob
}

type oldLock struct{ Name, Holder string }

type oldJob struct {
	Name string
	Due  time.Time
}

// importBatch is the handler of the method Import.
func importBatch(_ any, ctx context.Context, req *wrapperspb.BytesValue) (*emptypb.Empty, error) {
	var b batch
	if err := json.Unmarshal(req.Value, &b); err != nil {
		return nil, err
	}

	// For a batch that is a message, hash the result of proto.MarshalOptions{Deterministic: true}.
	checksum := sha256.Sum256(req.Value)
	if stored, isRepeated := imported.Get(ctx, understudy.Key(b.Number)); isRepeated {
		// Skipping a batch that has other rows than the first time would lose those rows.
		if !bytes.Equal(stored.Value, checksum[:]) {
			return nil, status.Errorf(codes.FailedPrecondition,
				"batch %d had other rows before; send the same file in sorted order, or use a new group", b.Number)
		}

		// Storing it again would overwrite newer rows, and set timers that have already fired.
		return new(emptypb.Empty), nil
	}
	imported.Put(ctx, understudy.Key(b.Number), wrapperspb.Bytes(checksum[:]))

	for _, lock := range b.Locks {
		locks.Put(ctx, understudy.Key(lock.Name), wrapperspb.String(lock.Holder))
		lockEnd.Set(ctx, understudy.Key(lock.Name), understudy.Now(ctx).Add(firstTerm))
	}
	for _, job := range b.Jobs {
		jobs.Put(ctx, understudy.Key(job.Name), timestamppb.New(job.Due))
		jobStart.Set(ctx, understudy.Key(job.Name), job.Due)
	}
	return new(emptypb.Empty), nil
}

// describeRow is the handler of the read-only method Describe, with which the import is checked.
func describeRow(_ any, ctx context.Context, name *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
	key := understudy.Key(name.Value)
	if holder, found := locks.Get(ctx, key); found {
		end, _ := lockEnd.Due(ctx, key)
		left := end.Sub(understudy.Now(ctx)).Round(10 * time.Minute)
		return wrapperspb.String(fmt.Sprintf("held by %s for about %v", holder.Value, left)), nil
	}
	if at, isPending := jobStart.Due(ctx, key); isPending {
		return wrapperspb.String("starts on " + at.Format(time.DateOnly)), nil
	}
	return wrapperspb.String("is not pending"), nil
}

// Existing data is imported in numbered batches, which are safe to repeat. The import also sets the
// timers, and gives each lease a long first term. See docs/guides/move-from-raft.md.
//
// A timer's handler holds the keys of the call that set it. The import has none, so each imported
// timer runs alone, as do the timers that its handler sets. If slow handlers need keys, set their
// timers through a method that has those.
func ExampleTable_import() {
	started := make(chan string, 2)
	start := func(ctx context.Context, job understudy.Path) error {
		jobs.Delete(ctx, job)
		started <- understudy.SplitKey(job)[0] // only for this example: a handler must not use channels
		return nil
	}
	release := func(ctx context.Context, lock understudy.Path) error {
		locks.Delete(ctx, lock)
		return nil
	}

	desc := testservice.Describe("example.Importer",
		testservice.Unary("Import", importBatch), testservice.Unary("Describe", describeRow).ReadOnly())
	g := group{etcd: memory.NewStore(),
		register: func(s grpc.ServiceRegistrar) { s.RegisterService(&desc, struct{}{}) }}
	stop := g.joinWith("alone", replica.Tables(locks, jobs, imported, lockEnd.Handle(release), jobStart.Handle(start)))
	conn := g.dial()
	defer stop()
	defer conn.Close()

	// The rows are sorted, so that every run forms the same batches; a range over a map would not.
	// The jobs come last, because one that is overdue starts at once.
	ctx := context.Background()
	batches := []batch{
		{Number: 1, Locks: []oldLock{{"printer", "ada"}, {"scanner", "bob"}}},
		{Number: 2, Jobs: []oldJob{
			{"future", time.Date(2101, time.January, 1, 0, 0, 0, 0, time.UTC)},
			{"overdue", time.Date(2001, time.January, 1, 0, 0, 0, 0, time.UTC)},
		}},
	}
	send := func(b batch) error {
		encoded, err := json.Marshal(b)
		must(err)
		return conn.Invoke(ctx, "/example.Importer/Import", wrapperspb.Bytes(encoded), new(emptypb.Empty))
	}
	sendAll := func() {
		for _, b := range batches {
			must(send(b))
		}
	}

	sendAll()
	fmt.Println("started", <-started)

	// After an error, the importer would begin again. The overdue job must not start twice.
	sendAll()

	// A batch that returns with other rows is refused.
	fmt.Println(status.Code(send(batch{Number: 1, Locks: []oldLock{{"plotter", "eve"}}})))

	for _, name := range []string{"printer", "scanner", "overdue", "future"} {
		row := new(wrapperspb.StringValue)
		must(conn.Invoke(ctx, "/example.Importer/Describe", wrapperspb.String(name), row))
		fmt.Println(name, row.Value)
	}
	fmt.Println(len(started), "more jobs have started")
	// Output:
	// started overdue
	// FailedPrecondition
	// printer held by ada for about 30m0s
	// scanner held by bob for about 30m0s
	// overdue is not pending
	// future starts on 2101-01-01
	// 0 more jobs have started
}
