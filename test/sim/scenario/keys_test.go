package scenario

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/url"
	"path"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// rowScript is a request: Name holds the operations, separated by spaces, and Oneofs the keys.
type rowScript = typepb.Type

const (
	rowsRun, rowsAll     = "/test.Rows/Run", "/test.Rows/All" // with and without keys
	rowsGet, rowsPrimary = "/test.Rows/Get", "/test.Rows/Primary"
	rowsPost             = "/test.Rows/Post"
)

var (
	rowTable = understudy.NewTable[*script]("rows")
	rowsDesc = testservice.Describe("test.Rows",
		testservice.Unary("Run", (*rowService).run), testservice.Unary("All", (*rowService).run),
		testservice.Unary("Get", (*rowService).run).ReadOnly(), testservice.Unary("Primary", (*rowService).run),
		testservice.Unary("Post", (*rowService).post).OneWay())
)

type rowService struct {
	group *rowGroup
	index int // counts process starts
}

// run executes a script and returns the concatenation of its rows.
func (s *rowService) run(ctx context.Context, in *rowScript) (*script, error) {
	if in.GetName() == "now" {
		return wrapperspb.String(understudy.Now(ctx).Format(time.RFC3339Nano)), nil
	}
	for op := range strings.FieldsSeq(in.GetName()) {
		if err := s.execute(ctx, op, in.GetOneofs()); err != nil {
			return nil, err
		}
	}
	out := new(script)
	for _, key := range in.GetOneofs() {
		row, _ := rowTable.Get(ctx, understudy.Path(key))
		out.Value += row.GetValue()
	}
	return out, nil
}

func (s *rowService) post(ctx context.Context, in *rowScript) (*emptypb.Empty, error) {
	_, err := s.run(ctx, in)
	return new(emptypb.Empty), err
}

func (s *rowService) execute(ctx context.Context, op string, keys []string) error {
	switch op, arg, _ := strings.Cut(op, ":"); op {
	case "add":
		for _, key := range keys {
			row, _ := rowTable.Get(ctx, understudy.Path(key))
			rowTable.Put(ctx, understudy.Path(key), wrapperspb.String(row.GetValue()+arg))
		}
	case "delete":
		for _, key := range keys {
			rowTable.Delete(ctx, understudy.Path(key))
		}
	case "random":
		return s.execute(ctx, fmt.Sprint("add:", rand.Uint64()), keys)
	case "undeclared":
		return s.execute(ctx, "add:x", []string{"undeclared"})
	case "effect", "hold": // "hold" lasts until the test releases it
		_, err := understudy.SideEffect(ctx, op, func(ctx context.Context) ([]byte, error) {
			s.group.effects.Store(understudy.IdempotencyKey(ctx), true)
			if op == "hold" {
				select {
				case <-s.group.released:
				case <-ctx.Done():
				}
			}
			return nil, nil
		})
		return err
	case "sleep": // in a side effect
		d, _ := time.ParseDuration(arg)
		_, err := understudy.SideEffect(ctx, op, func(context.Context) ([]byte, error) {
			time.Sleep(d)
			return nil, nil
		})
		return err
	case "block": // without parking
		<-s.group.released
	case "mark":
		s.group.marks.Store(s.index, true)
	case "on1": // a nondeterministic handler
		if s.index == 1 {
			return s.execute(ctx, arg, keys)
		}
	case "go":
		understudy.Go(ctx, func(ctx context.Context) { _ = s.execute(ctx, arg, keys) })
	case "timer":
		setScriptTimer(ctx, 100*time.Millisecond, strings.ReplaceAll(arg, ",", " "), keys)
	case "timerin":
		d, _ := time.ParseDuration(arg)
		setScriptTimer(ctx, d, "add:t", keys)
	case "timerfor": // a timer with another key
		return s.execute(ctx, "timer:add:t", []string{arg})
	case "scan": // appends to every row
		for key := range rowTable.Scan(ctx, "") {
			_ = s.execute(ctx, "add:"+arg, []string{string(key)})
		}
	case "fill": // appends that many bytes
		n, _ := strconv.Atoi(arg)
		return s.execute(ctx, "add:"+strings.Repeat("x", n), keys)
	case "fail":
		return status.Error(codes.NotFound, "injected error")
	case "panic":
		panic("injected panic")
	case "exit":
		runtime.Goexit()
	}
	return nil
}

// setScriptTimer runs a script after d. The timer's key holds the script and its keys.
func setScriptTimer(ctx context.Context, d time.Duration, ops string, keys []string) {
	now := understudy.Now(ctx)
	query := url.Values{"a": {ops}, "key": keys, "time": {now.Format(time.RFC3339Nano)}}
	later.Set(ctx, understudy.Path(keys[0]+"/"+query.Encode()), now.Add(d))
}

func (s *rowService) fire(ctx context.Context, key understudy.Path) error {
	query, _ := url.ParseQuery(path.Base(string(key)))
	_, err := s.run(ctx, &rowScript{Name: query.Get("a"), Oneofs: query["key"]})
	return err
}

type rowGroup struct {
	*understudytest.Cluster
	t        testing.TB
	conn     *grpc.ClientConn
	released chan struct{}
	release  func()
	effects  sync.Map // by idempotency key
	marks    sync.Map // by rowService.index
}

func newRowGroup(t testing.TB, n int, opts ...understudytest.Option) *rowGroup {
	declared := understudytest.ReplicaOptions(
		replica.WithKey(rowsRun, "oneofs..."), replica.WithKey(rowsGet, "oneofs..."),
		replica.WithKey(rowsEdit, "row..."),
		replica.WithKey(rowsQuery, "row..."), replica.WithKey(rowsPost, "oneofs..."),
		replica.WithKey(rowsWatch, "value..."), replica.WithPrincipal(replica.Anonymous),
		replica.WithKey(rowsPrimary, "oneofs..."), replica.WithPrimaryOnly(rowsPrimary))
	return newBareRowGroup(t, n, append([]understudytest.Option{declared}, opts...)...)
}

// newBareRowGroup is like newRowGroup, but declares no keys or other replica options.
func newBareRowGroup(t testing.TB, n int, opts ...understudytest.Option) *rowGroup {
	g := &rowGroup{t: t, released: make(chan struct{})}
	starts := 0
	g.release = sync.OnceFunc(func() { close(g.released) })
	g.Cluster = newReflected(t, n, func(r grpc.ServiceRegistrar) {
		r.RegisterService(&rowsDesc, &rowService{g, starts})
		r.RegisterService(&rowStreamsDesc, &rowStreams{rowService: rowService{g, starts}})
		testservice.AddTimers(r, later.Handle((&rowService{g, starts}).fire))
		starts++
	}, append([]understudytest.Option{understudytest.Tables(rowTable), understudytest.Logger(verbose)}, opts...)...)
	return g
}

// withRows runs test in fake time against a group of two replicas.
func withRows(t *testing.T, test func(*testing.T, *rowGroup), opts ...understudytest.Option) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := newRowGroup(t, 2, opts...)
		defer g.release()
		g.conn = g.Dial("client")
		g.want(rowsRun, "a", "", "")
		test(t, g)
	})
}

func (g *rowGroup) call(timeout time.Duration, method, keys, ops string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	out := new(script)
	err := g.conn.Invoke(ctx, method, &rowScript{Name: ops, Oneofs: strings.Split(keys, ",")}, out)
	return out.GetValue(), err
}

func (g *rowGroup) want(method, keys, ops, want string) {
	g.t.Helper()
	if got, err := g.call(time.Minute, method, keys, ops); got != want || err != nil {
		g.t.Errorf("%s(%s, %q) = %q, %v; want %q", method, keys, ops, got, err, want)
	}
}

// start is like want, but returns once the call has blocked.
func (g *rowGroup) start(method, keys, ops, want string) (wait func()) {
	var wg sync.WaitGroup
	wg.Go(func() { g.want(method, keys, ops, want) })
	time.Sleep(20 * time.Millisecond)
	return wg.Wait
}

func (g *rowGroup) wantEffects(want int) {
	g.t.Helper()
	got := 0
	for range g.effects.Range {
		got++
	}
	if got != want {
		g.t.Errorf("side effects used %d idempotency keys, want %d", got, want)
	}
}

func (g *rowGroup) wantNoMismatch() {
	g.t.Helper()
	time.Sleep(500 * time.Millisecond)
	for i := range 2 {
		if s := g.Replica(i).Status(); s.FirstMismatch != nil {
			g.t.Errorf("replica %d: mismatch %+v", i, s.FirstMismatch)
		}
	}
}

func TestKeysWaitingHandlerBlocksOnlyItsKeys(t *testing.T) {
	for _, op := range []string{"hold", "block"} {
		t.Run(op, func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				first := g.start(rowsRun, "a,b", "add:1 "+op, "11")
				second := g.start(rowsRun, "b", "add:2", "12")
				if _, err := g.call(time.Millisecond, rowsRun, "a", "add:canceled"); err == nil {
					t.Error("a call ran while its key was locked")
				}
				g.want(rowsRun, "c", "effect add:3 mark", "3")
				g.want(rowsGet, "a,b,c", "", "3")
				time.Sleep(100 * time.Millisecond)
				if _, ok := g.marks.Load(1); !ok {
					t.Error("the backup has not executed the call with a free key")
				}
				g.release()
				first()
				second()
				g.want(rowsAll, "a,b,c", "", "1123")
				g.wantNoMismatch()
			})
		})
	}
}

func TestKeysFailedCallRollsBackAllButSideEffects(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		failures := []string{"fail", "panic", "exit", "go:panic", "undeclared effect"}
		for _, method := range []string{rowsRun, rowsPrimary} {
			for _, op := range failures {
				if _, err := g.call(time.Second, method, "a,b", "add:1 timer:add:2 effect "+op); err == nil {
					t.Errorf("%s with %q succeeded", method, op)
				}
			}
		}
		for _, method := range []string{rowsRun, rowsGet} {
			if _, err := g.call(time.Second, method, "", ""); status.Code(err) != codes.InvalidArgument {
				t.Errorf("%s with an empty key: %v, want InvalidArgument", method, err)
			}
		}
		if _, err := g.call(time.Second, rowsGet, "a", "add:1"); err == nil {
			t.Error("a write in a read-only method succeeded")
		}
		g.wantNoMismatch()
		g.wantEffects(2 * len(failures))
		g.want(rowsGet, "a,b", "", "")
	})
}

func TestKeysParkedTurnsSurvive(t *testing.T) {
	failover := func(g *rowGroup) { g.Kill(0) }
	join := func(g *rowGroup) {
		g.Kill(1)
		g.Start(1)
		time.Sleep(2 * time.Second)
		g.AwaitInSync(2)
		g.Kill(0)
	}
	handovers := func(g *rowGroup) {
		for i := range 3 {
			if err := g.Replica(i%2).Handover(g.t.Context(), ""); err != nil {
				g.t.Error(err)
			}
		}
	}
	restart := func(g *rowGroup) {
		g.PowerCut(0, 1)
		g.Start(0)
		g.Start(1)
	}
	passive := func(s replica.Standby) understudytest.Option {
		return understudytest.EachReplica(func(string) []replica.Option {
			return []replica.Option{replica.WithPassive(s)}
		})
	}
	stable := understudytest.Level(understudy.Stable)
	for name, tc := range map[string]struct {
		event func(*rowGroup)
		opts  []understudytest.Option
	}{
		"failover":       {failover, nil},
		"join":           {join, nil},
		"handovers":      {handovers, nil},
		"stop":           {func(g *rowGroup) { _ = g.Replica(0).Stop(g.t.Context()) }, nil},
		"warm join":      {join, []understudytest.Option{passive(replica.Warm)}},
		"cold join":      {join, []understudytest.Option{passive(replica.Cold)}},
		"cold handovers": {handovers, []understudytest.Option{passive(replica.Cold)}},
		"power cut":      {restart, []understudytest.Option{understudytest.Journals(disks.Sync), stable}},
	} {
		t.Run(name, func(t *testing.T) {
			withRows(t, func(_ *testing.T, g *rowGroup) {
				g.want(rowsRun, "t", "timer:add:1,hold", "")
				waits := []func(){
					g.start(rowsRun, "a", "add:1 go:effect effect timer:add:3 hold add:2", "12"),
					g.start(rowsPrimary, "p", "add:1 hold", "1"),
					g.start(rowsRun, "p", "add:2", "12"),
				}
				time.Sleep(200 * time.Millisecond)
				tc.event(g)
				g.want(rowsRun, "b", "add:1", "1") // the new primary serves while the turns are parked
				g.release()
				for _, wait := range waits {
					wait()
				}
				g.wantNoMismatch()
				g.want(rowsGet, "a,p,t", "", "123"+"12"+"1")
				g.wantEffects(5)
			}, tc.opts...)
		})
	}
}

func TestKeysGroupRecoveryCompletesParkedTurns(t *testing.T) {
	var all []*fakedisk.Disk
	withRows(t, func(t *testing.T, g *rowGroup) {
		for key, method := range map[string]string{"a": rowsRun, "b": rowsRun, "c": rowsPrimary} {
			go func() { _, _ = g.call(time.Second, method, key, "add:1 hold effect") }()
		}
		time.Sleep(100 * time.Millisecond)
		for i := range 2 {
			g.Crash(i)
			all[i].Crash()
		}
		g.Kill(0)
		g.Kill(1)
		time.Sleep(time.Second)
		g.Store().Restore(nil)
		g.release()
		mustSucceed(t, g.RestoreJournal(0, all[0].Open())())
		g.conn = g.Dial("later")
		g.want(rowsGet, "a,b,c", "", "111")
		g.wantEffects(6)
		g.Kill(0)
		all[0].Crash()
		all[2].Crash()
	}, understudytest.EachReplica(func(string) (opts []replica.Option) {
		all = append(all, fakedisk.New(disks.Sync, 0))
		return append(opts, replica.WithJournal(all[len(all)-1].Open()))
	}))
}

func TestKeysWaitingTimerDelaysNoOther(t *testing.T) {
	withRows(t, func(_ *testing.T, g *rowGroup) {
		g.want(rowsRun, "a", "timer:add:1 timer:add:2", "")
		g.want(rowsRun, "b", "timer:add:3", "")
		wait := g.start(rowsRun, "a", "hold", "")
		time.Sleep(200 * time.Millisecond)
		g.want(rowsGet, "a,b", "", "3")
		g.release()
		wait()
		g.wantNoMismatch()
		g.want(rowsGet, "a", "", "12")
	})
}

// The backup replaces its state while a turn is parked.
func TestKeysDivergenceIsFoundAndRepaired(t *testing.T) {
	for _, op := range []string{"undeclared", "effect"} { // neither changes the reply of a keyless call
		t.Run(op, func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				g.want(rowsAll, "b", "on1:"+op, "")
				wait := g.start(rowsRun, "a", "add:1 hold", "1")
				time.Sleep(5 * time.Second)
				if s := g.Replica(1).Status(); s.Mismatches == 0 || s.Quarantine != "" {
					t.Errorf("%d mismatches, quarantine %q; want a repaired mismatch", s.Mismatches, s.Quarantine)
				}
				g.Kill(0)
				g.release()
				wait()
				g.want(rowsGet, "a,undeclared", "", "1")
				g.wantEffects(1)
			}, understudytest.AllowMismatches())
		})
	}
}

func TestKeysLogNamesKeylessMethodsAndKeyHolders(t *testing.T) {
	var log logRecorder
	withRows(t, func(t *testing.T, g *rowGroup) {
		defer g.start(rowsRun, "hot", "hold", "")()
		defer g.start(rowsAll, "a", "", "")()
		time.Sleep(3 * time.Second)
		g.release()
		if log.lines("without a key", rowsAll) == nil || log.lines("blocking its keys", rowsRun, "hot") == nil {
			t.Errorf("the log names no keyless method or no holder: %q", log.lines())
		}
	}, log.option())
}

// A side effect waits for its own entry, not for the end of a log that keeps growing, and not for
// the batched copies that other clients send to the backups.
func TestKeysSideEffectIsNotDelayedByOtherCalls(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		measure := func() time.Duration {
			began := time.Now()
			g.want(rowsRun, "a", "effect effect effect", "")
			return time.Since(began)
		}
		alone := measure()
		other := &rowGroup{t: t, conn: g.Dial("other")}
		other.want(rowsRun, "b", "", "")
		var wg sync.WaitGroup
		for i := range 200 {
			wg.Go(func() {
				time.Sleep(time.Duration(i) * alone / 20)
				other.want(rowsRun, fmt.Sprint(i), "", "")
			})
		}
		time.Sleep(5 * alone)
		if busy := measure(); alone == 0 || busy > 2*alone {
			t.Errorf("the call took %v beside other calls and %v alone", busy, alone)
		}
		wg.Wait()
	})
}

func TestKeysPrimaryOnlyHandlerMayBeNondeterministic(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		got, err := g.call(time.Second, rowsPrimary, "a", "random mark timer:add:!")
		if err != nil {
			t.Fatal(err)
		}
		g.Kill(0) // the reply implies that the backup has the writes
		g.Primary()
		g.wantNoMismatch()
		g.want(rowsGet, "a", "", got+"!")
		if _, ok := g.marks.Load(1); ok {
			t.Error("the backup ran the handler")
		}
		if _, err := g.call(time.Second, rowsPrimary, "b", "add:1 block"); status.Code(err) != codes.DeadlineExceeded {
			t.Errorf("blocked handler: %v, want DeadlineExceeded", err)
		}
		g.want(rowsRun, "b", "", "") // the deadline has freed the key
	})
}

// The end of a batch sends its results to the backup. Otherwise the replies would wait for a timer,
// which takes at least 1 ms.
func TestKeysPrimaryOnlyBatchIsPushedAtOnce(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		const callers, rounds = 16, 50
		time.Sleep(time.Second)
		for round := range rounds {
			began := time.Now()
			var wg sync.WaitGroup
			for key := range callers {
				wg.Go(func() { g.want(rowsPrimary, strconv.Itoa(key), "add:x", strings.Repeat("x", round+1)) })
			}
			wg.Wait()
			if took := time.Since(began); took >= time.Millisecond {
				t.Fatalf("round %d took %v, want less than 1ms", round, took)
			}
		}
		g.Kill(0)
		for key := range callers {
			g.want(rowsGet, strconv.Itoa(key), "", strings.Repeat("x", rounds))
		}
	}, understudytest.Load(fakeload.Busy))
}

// A backup cannot start an abort while the cleanup after the previous one waits for its result.
func TestStreamAbortsAreOrderedOneAtATime(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		conn := g.dial()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		for range 2 {
			stream, err := conn.NewStream(ctx, &scriptDesc.Streams[0], scriptOpen)
			if err != nil || stream.SendMsg(wrapperspb.String("once:cleanup")) != nil {
				t.Fatal("cannot open a stream:", err)
			}
		}
		time.Sleep(100 * time.Millisecond)
		cancel()
		time.Sleep(4 * time.Second)
		if d := g.Replica(1).Status().FirstMismatch; d != nil {
			t.Errorf("mismatch %+v", d)
		}
		g.kill(0)
		g.wantItems("cleanup cleanup")
		g.wantKeys(2)
	})
}

// ResourceExhausted and FailedPrecondition would tell the caller that nothing was executed.
func TestInvalidTableOperationAfterASideEffectHasAnUnknownOutcome(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		const manyKeys = "a,b,c,d,e,f,g,h,i,j,k,l,m,n,o,p,q"
		for _, method := range []string{rowsRun, rowsPrimary} {
			for op, code := range map[string]codes.Code{
				"undeclared": codes.FailedPrecondition, "fill:1000000": codes.ResourceExhausted,
			} {
				_, err := g.call(time.Minute, method, manyKeys, op)
				wantCode(t, method+" "+op, err, code)
				_, err = g.call(time.Minute, method, manyKeys, "effect "+op)
				wantCode(t, method+" effect "+op, err, codes.Unknown)
			}
		}
		g.want(rowsRun, "a", "", "")
		g.wantNoMismatch()
	})
}
