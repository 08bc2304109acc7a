package understudy_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"time"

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
