package scenario

import (
	"context"
	"fmt"
	"slices"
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
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

var words = understudy.NewTable[*wrapperspb.StringValue]("words")

// interpreter is a keyed service that runs scripts. A request's name is its key, and its oneofs are
// the instructions. The reply is the key's row.
type interpreter struct{ peers func() [2]*grpc.ClientConn }

const (
	methodRun  = "/test.Interpreter/Run"
	methodPost = "/test.Interpreter/Post" // one-way only by the server's option

	methodRunOnPrimary = "/test.Interpreter/RunOnPrimary"
)

type scriptRunner interface {
	run(context.Context, *typepb.Type) (*wrapperspb.StringValue, error)
}

var interpreterDesc = testservice.Describe("test.Interpreter",
	testservice.Unary("Run", scriptRunner.run),
	testservice.Unary("RunOnPrimary", scriptRunner.run),
	testservice.Unary("Unused", scriptRunner.run).ReadOnly(), // makes Describe register the descriptor
	testservice.Unary("Post", func(s scriptRunner, ctx context.Context, req *typepb.Type) (*emptypb.Empty, error) {
		_, err := s.run(ctx, req)
		return new(emptypb.Empty), err
	}))

func (in *interpreter) run(ctx context.Context, req *typepb.Type) (_ *wrapperspb.StringValue, err error) {
	row, _ := words.Get(ctx, understudy.Path(req.Name))
	for _, instruction := range req.Oneofs {
		switch op, arg, _ := strings.Cut(instruction, " "); op {
		case "add":
			row.Value += arg + ","
		case "wait":
			d, _ := time.ParseDuration(arg)
			_, err = understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
				time.Sleep(d)
				return nil, nil
			})
		case "call", "call2": // copies the peer's row; call2 uses the second connection
			err = in.peers()[len(op)-len("call")].Invoke(ctx, methodRun, parseScript(arg), row)
		case "post":
			err = in.peers()[0].Invoke(ctx, methodPost, parseScript(arg), new(emptypb.Empty))
		case "expired": // gets a ticket, but may never be sent
			short, cancel := context.WithTimeout(ctx, 0)
			_ = in.peers()[0].Invoke(short, methodRun, parseScript(arg), row, grpc.MaxCallSendMsgSize(0))
			cancel()
		case "fail":
			err = status.Error(codes.OutOfRange, "failed on request")
		}
		if err != nil {
			return nil, err
		}
	}
	words.Put(ctx, understudy.Path(req.Name), row)
	return row, nil
}

// parseScript parses a key followed by one instruction.
func parseScript(s string) *typepb.Type {
	key, instruction, _ := strings.Cut(s, " ")
	return &typepb.Type{Name: key, Oneofs: []string{instruction}}
}

func interpret(t *testing.T, conn *grpc.ClientConn, key string, script ...string) (string, error) {
	row := new(wrapperspb.StringValue)
	err := conn.Invoke(t.Context(), methodRun, &typepb.Type{Name: key, Oneofs: script}, row)
	return row.Value, err
}

func wantRow(t *testing.T, want string, conn *grpc.ClientConn, key string, script ...string) {
	t.Helper()
	if got, err := interpret(t, conn, key, script...); got != want || err != nil {
		t.Errorf("%s %q returned %q, %v; want %q", key, script, got, err, want)
	}
}

// newInterpreters returns the groups x and y, which can call each other. Replica i of x has the
// host "xi" on y's network.
func newInterpreters(t *testing.T, multiplex bool, calleeOpts ...replica.Option) (x, y *understudytest.Cluster) {
	start := func(
		name string, register func() *interpreter, each func(string) []replica.Option,
	) *understudytest.Cluster {
		load := fakeload.Default
		if multiplex {
			load = fakeload.Busy
		}
		return newReflected(t, 0, func(r grpc.ServiceRegistrar) {
			r.RegisterService(&interpreterDesc, register())
		}, understudytest.Name(name), understudytest.Logger(verbose.With("group", name)),
			understudytest.Load(load), understudytest.EachReplica(each),
			understudytest.Tables(words),
			understudytest.ReplicaOptions(replica.WithKey(methodRun, "name..."), replica.WithKey(methodPost, "name..."),
				replica.WithOneWay(methodPost), replica.WithPrimaryOnly(methodRunOnPrimary)))
	}
	var toX [2]*grpc.ClientConn
	y = start("y", func() *interpreter { return &interpreter{func() [2]*grpc.ClientConn { return toX }} },
		func(string) []replica.Option { return append(slices.Clip(calleeOpts), replica.WithCallees(toX[0])) })
	var toY [][2]*grpc.ClientConn
	dial := func(i int) [2]*grpc.ClientConn {
		if host := fmt.Sprint("x", i); i == len(toY) {
			toY = append(toY, [2]*grpc.ClientConn{y.Dial(host), y.Dial(host)})
		}
		return toY[i]
	}
	registered := 0
	configured := 0
	x = start("x", func() *interpreter {
		conns := dial(registered)
		registered++
		return &interpreter{func() [2]*grpc.ClientConn { return conns }}
	}, func(string) []replica.Option {
		configured++
		return []replica.Option{replica.WithCallees(dial(configured - 1)[0])}
	})
	toX[0] = x.Dial("y")
	for _, c := range []*understudytest.Cluster{y, x} {
		for i := range 2 {
			c.Start(c.AddReplica())
			c.AwaitInSync(i + 1)
		}
	}
	return x, y
}

// forEachCrash runs work while the primary of x, of y or of both crashes at various points.
func forEachCrash(t *testing.T, work func(t *testing.T, toX, toY *grpc.ClientConn)) {
	for k := range 6 {
		t.Run(fmt.Sprint(k), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				x, y := newInterpreters(t, k%2 == 0)
				toX := x.Dial("client")
				toY := y.Dial("client")
				wantRow(t, "", toX, "warm", "call warm", "call2 warm", "post warm")
				time.Sleep(10 * time.Millisecond)
				// A reply is lost, so y has executed calls whose results x lacks.
				atMessage(y, func(l simnet.Link) bool { return l.From == "replica0" && l.To == "x0" }, 1+k/2, func() {
					if k%3 != 1 {
						x.Crash(0)
						y.Network().Kill("x0")
					}
					if k%3 != 0 {
						y.Crash(0)
					}
				})
				work(t, toX, toY)
				if k%3 != 1 {
					x.Reap(0)
				}
				if k%3 != 0 {
					y.Reap(0)
				}
				x.AwaitExecuted()
			})
		})
	}
}

// Each call receives its own reply, on either of two connections, although others never leave.
func TestConcurrentNestedCallsHappenOnce(t *testing.T) {
	forEachCrash(t, func(t *testing.T, toX, _ *grpc.ClientConn) {
		var wg sync.WaitGroup
		for i := range 6 {
			wg.Go(func() {
				key := fmt.Sprint("key", i)
				op := [...]string{"call", "call2"}[i%2]
				want := ""
				for n := range 3 {
					want += fmt.Sprint(key, n, ",")
					wantRow(t, want, toX, key, "expired unused", fmt.Sprint(op, " ", key, " add ", key, n))
				}
			})
		}
		wg.Wait()
	})
}

func TestOutboxSurvivesFailover(t *testing.T) {
	forEachCrash(t, func(t *testing.T, toX, toY *grpc.ClientConn) {
		want := ""
		for n := range 8 {
			want += fmt.Sprint("a", n, ",b", n, ",")
			wantRow(t, "", toX, fmt.Sprint("key", n), fmt.Sprint("post log add a", n), fmt.Sprint("post log add b", n))
			if _, err := interpret(t, toX, "key", "post log add undone", "fail"); status.Code(err) != codes.OutOfRange {
				t.Error(err)
			}
		}
		time.Sleep(time.Second)
		wantRow(t, want, toY, "log")
	})
}

// y executes calls whose replies never arrive. A replica that knows them only from a checkpoint
// takes over, and does not repeat them.
func TestJoinerInheritsTicketsAndOutbox(t *testing.T) {
	for _, parked := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			x, y := newInterpreters(t, false)
			toX := x.Dial("client")
			wantRow(t, "", toX, "warm", "call warm", "post warm")
			time.Sleep(10 * time.Millisecond)
			y.Network().Partition(simnet.Link{From: "replica0", To: "x0"})
			var wg sync.WaitGroup
			if parked {
				wg.Go(func() { wantRow(t, "once,", toX, "parked", "call row add once") })
			}
			wantRow(t, "", toX, "key", "post log add sent")
			wantRow(t, "", toX, "key", "post log add queued")
			x.Kill(1)
			x.AwaitInSync(1)
			x.Start(x.AddReplica())
			x.AwaitInSync(2)
			if x.Replica(0).Status().Outbox.Calls != 2 {
				t.Errorf("the outbox has %d calls, want 2", x.Replica(0).Status().Outbox.Calls)
			}
			y.Network().Kill("x0")
			x.Kill(0)
			wg.Wait()
			time.Sleep(3 * time.Second)
			wantRow(t, "sent,queued,", y.Dial("client"), "log")
		})
	}
}

// The outbox's session expires after y has executed a call, or before it has received it.
func TestOutboxSurvivesSessionExpiry(t *testing.T) {
	for _, lost := range []simnet.Link{{From: "replica0", To: "x0"}, {From: "x0", To: "replica0"}} {
		synctest.Test(t, func(t *testing.T) {
			x, y := newInterpreters(t, false)
			toX := x.Dial("client")
			wantRow(t, "", toX, "key", "post log add 1")
			time.Sleep(10 * time.Millisecond)
			y.Network().Partition(lost)
			wantRow(t, "", toX, "key", "post log add 2")
			wantRow(t, "", toX, "key", "post log add 3")
			time.Sleep(10 * time.Millisecond)
			y.Network().Kill("x0")
			y.Network().Heal(lost)
			time.Sleep(35 * time.Second)
			x.Kill(0)
			time.Sleep(2 * time.Second)
			wantRow(t, "1,2,3,", y.Dial("client"), "log")
		})
	}
}

func TestCrossingCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x, y := newInterpreters(t, true)
		toX := x.Dial("client")
		toY := y.Dial("client")
		cross := func(atX, atY string) []error {
			errs := make([]error, 2)
			var wg sync.WaitGroup
			wg.Go(func() { _, errs[0] = interpret(t, toX, "a", "wait 50ms", atX) })
			wg.Go(func() { _, errs[1] = interpret(t, toY, "b", "wait 50ms", atY) })
			wg.Wait()
			return slices.DeleteFunc(errs, func(err error) bool { return err == nil })
		}
		for _, calls := range [][2]string{
			{"call c wait 1s", "call d wait 1s"},
			{"call b", "call d wait 1s"}, // x waits for y, which waits for another key of x
			{"post b post a", "post a post b"},
		} {
			if errs := cross(calls[0], calls[1]); len(errs) > 0 {
				t.Errorf("%q: %v", calls, errs)
			}
		}
		began := time.Now()
		errs := cross("call b", "call a") // Aborted becomes Unknown, because "wait" is a side effect
		if len(errs) != 1 || status.Code(errs[0]) != codes.Unknown || !strings.Contains(errs[0].Error(), "x -> y") ||
			time.Since(began) > 200*time.Millisecond {
			t.Errorf("deadlock ended after %v with %v, want one error that names both groups", time.Since(began), errs)
		}
		if _, err := interpret(t, toX, "a", "call b call c"); !strings.Contains(fmt.Sprint(err), "x -> y -> x") {
			t.Errorf("cycle in one chain returned %v, want an error that names both groups", err)
		}
	})
}

// A service in development keeps calling another one that is restarted, also after a failover.
func TestHandlersFollowARestartedDevelopmentGroup(t *testing.T) {
	for _, failover := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			x, y := newInterpreters(t, false, replica.WithDevelopment())
			toX := x.Dial("client")
			wantRow(t, "old,", toX, "key", "call row add old", "post log add old")
			time.Sleep(time.Second)
			y.Kill(0)
			y.Kill(1)
			y.Start(0)
			time.Sleep(5 * time.Second)
			if failover {
				x.Kill(0)
			}
			wantRow(t, "new,", toX, "key", "call row add new", "post log add new")
			time.Sleep(time.Second)
			wantRow(t, "new,", y.Dial("client"), "log")
		})
	}
}
