package understudytest_test

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// This example finds the call that made a stock negative, and then tests the corrected handler.
func TestExampleOfReplayFile(t *testing.T) {
	incident := recordShop(t, "Add", "Sell", "Sell", "Add").save(t) // in place of understudyctl

	var bad understudytest.Step
	faulty := newShop(t)
	for step := range understudytest.ReplayFile(t, incident, faulty.register, faulty.options()...) {
		t.Log(step)
		if apples, _ := stocks.Get(step.Context(), "apples"); apples.GetValue() < 0 {
			bad = step
			break
		}
	}
	if bad.Method != "/test.Shop/Sell" || bad.Request.(*item).GetValue() != "apples" {
		t.Fatalf("found %v, want the second sale", bad)
	}

	corrected := newShop(t)
	corrected.checksStock = true
	opts := append(corrected.options(), understudytest.ExpectDifference(bad.Entry))
	for step := range understudytest.ReplayFile(t, incident, corrected.register, opts...) {
		if step.Entry == bad.Entry && status.Code(step.Err) != codes.FailedPrecondition {
			t.Errorf("got %v, want a rejection", step)
		}
	}
}

type (
	item  = wrapperspb.StringValue
	count = wrapperspb.Int64Value
)

var (
	stocks        = understudy.NewTable[*count]("stocks")
	deliveryTimer = understudy.NewTimer("delivery")
	dozens        = understudy.NewMigration("dozens")
)

// shop has a method for each kind of entry. Each one changes the stock of an item.
type shop struct {
	self      *grpc.ClientConn
	performed atomic.Int64 // counts the work that a replay must not repeat

	// These fields select a release.
	checksStock bool
	migrates    bool
	isOrdinary  bool
	effects     int           // of Buy
	pause       time.Duration // in each change
}

var shopDesc = testservice.Describe("test.Shop",
	testservice.Unary("Add", (*shop).add),
	testservice.Unary("Sell", (*shop).sell),
	testservice.Unary("Buy", (*shop).buy),
	testservice.Unary("Hang", (*shop).hang),
	testservice.Unary("Count", (*shop).count),
	testservice.Unary("Order", (*shop).order),
	testservice.Unary("Deliver", (*shop).deliver).OneWay(),
	testservice.Streaming[*shop, *item, *count]("Scan", true, true, (*shop).scan))

// newShop returns a shop whose connection leads to a group without replicas.
func newShop(t testing.TB) *shop {
	return &shop{self: understudytest.New(t, 0, func(grpc.ServiceRegistrar) {}).Dial("replay"), effects: 1}
}

func (s *shop) register(r grpc.ServiceRegistrar) { r.RegisterService(&shopDesc, s) }

func (s *shop) tables() []understudy.Declaration {
	all := []understudy.Declaration{stocks, deliveryTimer.Handle(func(ctx context.Context, key understudy.Path) error {
		return s.self.Invoke(ctx, "/test.Shop/Deliver", wrapperspb.String(string(key)), new(emptypb.Empty))
	})}
	if !s.migrates {
		return all
	}
	return append(all, stocks.Migrate(dozens, func(ctx context.Context, key understudy.Path, n *count) error {
		s.performed.Add(1)
		stocks.Put(ctx, key, wrapperspb.Int64(12*n.GetValue()))
		return nil
	}))
}

func (s *shop) options() []understudytest.Option {
	opts := []replica.Option{replica.WithPrimaryOnly("/test.Shop/Count"), replica.WithCallees(s.self)}
	if s.isOrdinary {
		opts = append(opts, replica.WithOrdinaryHandlers())
	}
	for _, m := range shopDesc.Methods {
		opts = append(opts, replica.WithKey("/test.Shop/"+m.MethodName, "value"))
	}
	return []understudytest.Option{understudytest.Tables(s.tables()...), understudytest.ReplicaOptions(opts...)}
}

func (s *shop) change(ctx context.Context, in *item, by int64) *count {
	time.Sleep(s.pause)
	n, _ := stocks.Get(ctx, understudy.Path(in.GetValue()))
	n = wrapperspb.Int64(n.GetValue() + by)
	stocks.Put(ctx, understudy.Path(in.GetValue()), n)
	return n
}

func (s *shop) add(ctx context.Context, in *item) (*count, error) { return s.change(ctx, in, 1), nil }

func (s *shop) sell(ctx context.Context, in *item) (*count, error) {
	n := s.change(ctx, in, -1)
	if s.checksStock && n.GetValue() < 0 {
		return nil, status.Error(codes.FailedPrecondition, "sold out")
	}
	return n, nil
}

func (s *shop) buy(ctx context.Context, in *item) (*count, error) {
	for range s.effects {
		_, err := understudy.SideEffect(ctx, "pay", func(context.Context) ([]byte, error) {
			s.performed.Add(1)
			return nil, nil
		})
		if err != nil {
			return nil, err
		}
	}
	return s.add(ctx, in)
}

// hang starts a side effect whose result never reaches the log.
func (s *shop) hang(ctx context.Context, _ *item) (*count, error) {
	_, err := understudy.SideEffect(ctx, "hang", func(ctx context.Context) ([]byte, error) {
		s.performed.Add(1)
		<-ctx.Done()
		return nil, ctx.Err()
	})
	return nil, err
}

func (s *shop) count(ctx context.Context, in *item) (*count, error) {
	s.performed.Add(1)
	return s.add(ctx, in)
}

func (s *shop) order(ctx context.Context, in *item) (*count, error) {
	deliveryTimer.Set(ctx, understudy.Path(in.GetValue()), understudy.Now(ctx).Add(time.Millisecond))
	return new(count), nil
}

func (s *shop) deliver(ctx context.Context, in *item) (*emptypb.Empty, error) {
	s.change(ctx, in, 1)
	return new(emptypb.Empty), nil
}

func (s *shop) scan(stream grpc.ServerStream) error {
	understudy.StreamState(stream.Context(), new(count))
	for {
		in := new(item)
		if err := stream.RecvMsg(in); err != nil {
			return err
		}
		if err := stream.SendMsg(s.change(stream.Context(), in, 1)); err != nil {
			return err
		}
	}
}

// recording is the journal of a shop.
type recording struct {
	journal.Contents
	skipped []string
}

// recordShop calls the given methods for apples. The action "migrate" restarts the shop with a
// migration, and "ordinary" with ordinary handlers.
func recordShop(t *testing.T, actions ...string) (r recording) {
	synctest.Test(t, func(t *testing.T) {
		s := &shop{effects: 1}
		disk := fakedisk.New(journal.Sync, 0)
		defer disk.Crash()
		c := understudytest.New(t, 0, s.register, understudytest.EachReplica(func(string) []replica.Option {
			return []replica.Option{replica.WithJournal(disk.Open())}
		}))
		c.AddReplica()
		s.self = c.Dial("self")
		start := func() {
			understudytest.Stateless()(c) // discards the tables of the previous start
			for _, o := range s.options() {
				o(c)
			}
			c.Start(0)
			c.Primary()
		}

		start()
		conn := c.Dial("client")
		for _, action := range actions {
			if action == "migrate" || action == "ordinary" {
				c.Kill(0)
				s.migrates = s.migrates || action == "migrate"
				s.isOrdinary = s.isOrdinary || action == "ordinary"
				start()
			} else if err := callShop(t.Context(), conn, action); err != nil && action != "Hang" {
				t.Fatalf("%s: %v", action, err)
			}
			time.Sleep(2 * time.Second)
		}

		disk.Crash()
		c.Kill(0)
		var err error
		if r.Contents, err = disk.Open().Load(); err != nil {
			t.Fatal(err)
		}
	})
	return r
}

// callShop leaves a stream open.
func callShop(ctx context.Context, conn *grpc.ClientConn, method string) error {
	apples := wrapperspb.String("apples")
	if method != "Scan" {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		return conn.Invoke(ctx, "/test.Shop/"+method, apples, new(count))
	}

	stream, err := conn.NewStream(ctx, &shopDesc.Streams[0], "/test.Shop/Scan")
	if err != nil {
		return err
	}
	if err := stream.SendMsg(apples); err != nil {
		return err
	}
	return stream.RecvMsg(new(count))
}

// edit returns a copy of r in which change has modified each record.
func (r recording) edit(change func(*pb.JournalRecord)) recording {
	original := r.Records
	r.Records = func(yield func([]byte, error) bool) {
		for b, err := range original {
			if err != nil {
				yield(nil, err)
				return
			}

			record := new(pb.JournalRecord)
			_ = proto.Unmarshal(b, record) // a replica has written it
			change(record)
			if !yield(proto.Marshal(record)) {
				return
			}
		}
	}
	return r
}

// save writes r as a snapshot file, and returns its path.
func (r recording) save(t *testing.T) string {
	t.Helper()
	writeCheckpoint := func(w io.Writer) error {
		checkpoint, err := r.Checkpoint()
		if err == nil {
			_, err = io.Copy(w, io.NewSectionReader(checkpoint, 0, checkpoint.Size()))
		}
		return err
	}

	var file bytes.Buffer
	header := &pb.SnapshotHeader{Secret: r.Owner.Secret, Skipped: r.skipped}
	if err := snapshot.Write(&file, header, writeCheckpoint, r.Records); err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "shop.snap")
	if err := os.WriteFile(path, file.Bytes(), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestReplayFileShowsEachKindOfEntryAndPerformsNothing(t *testing.T) {
	path := recordShop(t, "Add", "migrate", "Buy", "Count", "Order", "Scan", "Hang").save(t)

	synctest.Test(t, func(t *testing.T) { // also fails if a handler outlives the loop
		s := newShop(t)
		s.migrates = true
		s.pause = time.Hour // as in a debugger

		var got []string
		var text strings.Builder
		for step := range understudytest.ReplayFile(t, path, s.register, s.options()...) {
			fmt.Fprintln(&text, step)
			for _, w := range step.Writes {
				if w.Table == "stocks" {
					got = append(got, fmt.Sprint(step.Method, step.Keys, step.Request != nil, step.Reply != nil, w))
				}
			}
		}

		want := []string{
			`/test.Shop/Add[apples] true true stocks["apples"]: none -> "1"`,
			`migration dozens[] false false stocks["apples"]: "1" -> "12"`,
			`/test.Shop/Buy[apples] true true stocks["apples"]: "12" -> "13"`,
			`/test.Shop/Count[apples] true true stocks["apples"]: "13" -> "14"`,
			`/test.Shop/Deliver[apples] true true stocks["apples"]: "14" -> "15"`,
			`/test.Shop/Scan[] true false stocks["apples"]: "15" -> "16"`,
		}
		if !slices.Equal(got, want) {
			t.Errorf("got the writes\n%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
		}
		for _, part := range []string{": understudy.timer.delivery", "write   understudy.outbox", "Shop/Hang"} {
			if !strings.Contains(text.String(), part) {
				t.Errorf("no step contains %q:\n%s", part, &text)
			}
		}
		if n := s.performed.Load(); n > 0 {
			t.Errorf("the replay ran %d side effects, primary-only handlers or conversions", n)
		}
	})
}

func TestReplayFileShowsOutcomesWithoutRunningTheirHandlers(t *testing.T) {
	path := recordShop(t, "ordinary", "Sell", "Order").save(t)

	s := newShop(t)
	s.checksStock = true // it would refuse the sale
	var got []string
	for step := range understudytest.ReplayFile(t, path, s.register, s.options()...) {
		if len(step.Writes) > 0 && step.Method != "" {
			request, _ := step.Request.(*item)
			reply, _ := step.Reply.(*count)
			got = append(got, fmt.Sprint(step.Method, step.Keys, " ", request.GetValue(), " ", reply.GetValue()))
		}
	}

	want := []string{"/test.Shop/Sell[apples] apples -1", "/test.Shop/Order[apples] apples 0",
		"understudy.timer.delivery[apples]  0", "/test.Shop/Deliver[apples] apples 0"}
	if !slices.Equal(got, want) {
		t.Errorf("got the steps %q, want %q", got, want)
	}
}

// transcript records what ReplayFile reports.
type transcript struct {
	testing.TB
	failures, logs []string
}

func (r *transcript) Errorf(format string, args ...any) {
	r.failures = append(r.failures, fmt.Sprintf(format, args...))
}

func (r *transcript) Fatalf(format string, args ...any) { r.Errorf(format, args...) }

func (r *transcript) Logf(format string, args ...any) {
	r.logs = append(r.logs, fmt.Sprintf(format, args...))
}

func TestReplayFileReportsTheFirstProblem(t *testing.T) {
	recorded := recordShop(t, "Sell", "Buy", "Add", "migrate")
	sale := func(change func(*pb.JournalRecord)) func(*pb.JournalRecord) {
		return func(r *pb.JournalRecord) {
			if len(r.GetMessages()) > 0 && r.GetMessages()[0].GetMethod() == "/test.Shop/Sell" {
				change(r)
			}
		}
	}

	primaryOnly := understudytest.ReplicaOptions(replica.WithPrimaryOnly("/test.Shop/Buy"))
	for name, test := range map[string]struct {
		release func(*shop)
		edit    func(*pb.JournalRecord)
		option  understudytest.Option
		want    string
	}{
		"other reply":       {release: func(s *shop) { s.checksStock = true }, want: "sold out"},
		"missing effect":    {release: func(s *shop) { s.effects = 0 }, want: "waited for a side effect"},
		"further effect":    {release: func(s *shop) { s.effects = 2 }, want: "the primary did not perform"},
		"missing migration": {release: func(s *shop) { s.migrates = false }, want: "does not have the migration"},
		"other options":     {option: primaryOnly, want: "method options differ"},
		"no difference":     {option: understudytest.ExpectDifference(2), want: "expected one at entry 2"},
		"no entries":        {edit: (*pb.JournalRecord).Reset, want: "no entries"},
		"gap":               {edit: sale((*pb.JournalRecord).Reset), want: "lacks entry"},
		"forged request": {
			edit: sale(func(r *pb.JournalRecord) { r.Messages[0].Message = nil }), want: "lacks the message",
		},
		"newer protocol": {edit: sale(func(r *pb.JournalRecord) { r.Protocol = 99 }), want: "protocol 99"},
	} {
		t.Run(name, func(t *testing.T) {
			file := recorded
			if test.edit != nil {
				file = file.edit(test.edit)
			}
			s := newShop(t)
			s.migrates = true
			if test.release != nil {
				test.release(s)
			}
			opts := s.options()
			if test.option != nil {
				opts = append(opts, test.option)
			}

			got := &transcript{TB: t}
			for range understudytest.ReplayFile(got, file.save(t), s.register, opts...) {
			}
			if len(got.failures) != 1 || !strings.Contains(got.failures[0], test.want) {
				t.Errorf("got the failures %q, want one with %q", got.failures, test.want)
			}
		})
	}
}

func TestReplayFileReportsEntriesWithoutChecksums(t *testing.T) {
	complete := recordShop(t, "Add", "Buy")
	stripped := complete.edit(func(r *pb.JournalRecord) { r.Checksums = nil })

	for want, file := range map[bool]recording{false: complete, true: stripped} {
		s := newShop(t)
		got := &transcript{TB: t}
		for step := range understudytest.ReplayFile(got, file.save(t), s.register, s.options()...) {
			if step.Method != "" && step.Unverified != want {
				t.Errorf("got %v, want Unverified = %v", step, want)
			}
		}
		if len(got.failures) > 0 || strings.Contains(fmt.Sprint(got.logs), "are unverified") != want {
			t.Errorf("got the failures %q and the logs %q with Unverified = %v", got.failures, got.logs, want)
		}
	}
}

func TestReplayFileSkipsWhatAnOperatorHasSkipped(t *testing.T) {
	// A call that has crashed the primary has no checksum.
	file := recordShop(t, "Sell", "Add").edit(func(r *pb.JournalRecord) { r.Checksums = nil })
	const sale = 2 // the first entry opens the session
	file.skipped = []string{file.executionID(t, sale)}

	s := newShop(t)
	steps := slices.Collect(understudytest.ReplayFile(t, file.save(t), s.register, s.options()...))
	if status.Code(steps[sale-1].Err) != codes.Aborted || !proto.Equal(steps[sale].Reply, wrapperspb.Int64(1)) {
		t.Errorf("got %v, want a skipped sale and then a stock of 1", steps)
	}
}

// executionID returns the ID with which understudyctl skip names the call in an entry.
func (r recording) executionID(t *testing.T, entry orderstate.OrderNum) (id string) {
	t.Helper()
	find := func(record *pb.JournalRecord) {
		runs, _ := wire.RunsFromProto(record.GetOrder()) // a replica has written them
		for _, sealed := range runs {
			run, err := wire.NewSeal(r.Owner.Secret).Open(sealed)
			if err == nil && run.First == entry {
				mac := hmac.New(sha256.New, r.Owner.Secret)
				fmt.Fprintf(mac, "task call %d [%d %d]", entry, run.Entries[0].First, run.Entries[0].Digest)
				id = fmt.Sprintf("call-%d-%x", entry, mac.Sum(nil)[:4])
			}
		}
	}
	for _, err := range r.edit(find).Records {
		if err != nil {
			panic(err) // a replica has written the records
		}
	}
	return id
}

func TestReplayFileFailsWithoutALoop(t *testing.T) {
	got := new(transcript)
	t.Run("forgetful test", func(t *testing.T) {
		got.TB = t
		understudytest.ReplayFile(got, "unused.snap", registerCounter)
	})
	if len(got.failures) != 1 {
		t.Errorf("got the failures %q, want one", got.failures)
	}
}
