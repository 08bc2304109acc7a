package scenario

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

type script = wrapperspb.StringValue

const scriptRun, scriptList, scriptOpen = "/test.Script/Run", "/test.Script/List", "/test.Script/Open"

var scriptDesc = testservice.Describe("test.Script",
	testservice.Unary("Run", (*scriptService).run),
	testservice.Unary("List", (*scriptService).list).ReadOnly(),
	testservice.Streaming[*scriptService, *script, *script]("Open", true, true, (*scriptService).open))

// scriptService holds a list of items. A request is a script of steps, separated by spaces.
type scriptService struct {
	group  *scriptGroup
	index  int
	callee *grpc.ClientConn
	items  []string
}

func (s *scriptService) Snapshot() (func(io.Writer) error, error) {
	items := slices.Clone(s.items)
	return func(w io.Writer) error { return json.NewEncoder(w).Encode(items) }, nil
}

func (s *scriptService) Restore(r io.Reader) error { return json.NewDecoder(r).Decode(&s.items) }

func (s *scriptService) list(context.Context, *script) (*script, error) {
	return wrapperspb.String(strings.Join(s.items, " ")), nil
}

func (s *scriptService) run(ctx context.Context, in *script) (out *script, err error) {
	out = new(script)
	for step := range strings.FieldsSeq(in.GetValue()) {
		op, arg, _ := strings.Cut(step, ":")
		nested := wrapperspb.String(strings.ReplaceAll(arg, ",", " "))
		switch op {
		case "add":
			s.items = append(s.items, arg)
		case "once": // run a 1 s side effect and append its result
			var result []byte
			result, err = understudy.SideEffect(ctx, "effect", func(ctx context.Context) ([]byte, error) {
				s.group.keys.Store(understudy.IdempotencyKey(ctx), true)
				select {
				case <-time.After(time.Second):
				case <-ctx.Done():
				}
				return []byte(arg), nil
			})
			s.items = append(s.items, string(result))
		case "go":
			understudy.Go(ctx, func(ctx context.Context) { _, _ = s.run(ctx, nested) })
		case "timer":
			later.Set(ctx, understudy.Path(nested.GetValue()), understudy.Now(ctx).Add(2*time.Second))
		case "call":
			err = s.callee.Invoke(ctx, scriptRun, nested, out)
		case "read":
			err = s.callee.Invoke(ctx, scriptList, nested, out)
		case "now":
			out.Value = understudy.Now(ctx).Format(time.RFC3339)
		case "code": // stands for code that changes between restarts
			if steps := s.group.code.Load(); steps != nil {
				_, err = s.run(ctx, steps)
			}
		case "reject":
			err = status.Error(codes.InvalidArgument, "rejected")
		case "die": // crash every replica, or only the one whose index is arg
			if arg == "" || arg == fmt.Sprint(s.index) {
				s.group.crash(s.index)
			}
		}
		if err != nil {
			verbose.Info("step failed", "step", step, "err", err)
			return nil, err
		}
	}
	return out, nil
}

// open handles a stream and runs each message as a script. The first message is deferred: it runs
// as cleanup when the stream ends.
func (s *scriptService) open(stream grpc.ServerStream) error {
	cleanup := new(script)
	if err := stream.RecvMsg(cleanup); err != nil {
		return err
	}
	defer func() { _, _ = s.run(context.WithoutCancel(stream.Context()), cleanup) }()
	for {
		in := new(script)
		if err := stream.RecvMsg(in); err != nil {
			return err
		}
		if _, err := s.run(stream.Context(), in); err != nil {
			return err
		}
	}
}

// scriptGroup is a group of two replicas at Stable whose disks the test controls.
type scriptGroup struct {
	*understudytest.Cluster
	t       *testing.T
	disks   [2]*fakedisk.Disk
	old     *fakedisk.Disk // what replica 0 is restoring, or nil
	crashed [2]atomic.Bool
	skew    atomic.Int64 // wall clock offset, in nanoseconds
	keys    sync.Map     // the idempotency keys of all side effects
	clients int

	restored func() error // waits for the latest restore of old

	code atomic.Pointer[script] // what the step "code" runs
}

func newScriptGroup(t *testing.T, callee *scriptGroup, d disks.Durability, opts ...replica.Option) *scriptGroup {
	g := &scriptGroup{t: t, disks: [2]*fakedisk.Disk{fakedisk.New(d, 0), fakedisk.New(d, 0)}}
	t.Cleanup(func() { g.closeDisks(0); g.closeDisks(1) })
	starting := 0
	g.Cluster = understudytest.New(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
		s := &scriptService{group: g, index: starting}
		if callee != nil {
			s.callee = callee.dial()
		}
		r.RegisterService(&scriptDesc, s)
		replica.RegisterTimers(r, later.Handle(func(ctx context.Context, steps understudy.Path) error {
			_, err := s.run(ctx, wrapperspb.String(string(steps)))
			return err
		}))
		return s
	}, understudytest.EachReplica(func(host string) []replica.Option {
		starting = int(host[len(host)-1] - '0')
		return append(slices.Clone(opts), replica.WithJournal(g.disks[starting].Open()))
	}), understudytest.WallClocks(func(string) func() time.Time {
		return func() time.Time { return time.Now().Add(time.Duration(g.skew.Load())) }
	}), understudytest.Level(understudy.Stable), understudytest.Logger(verbose),
		understudytest.AllowMismatches()) // a script can change between restarts, or be skipped
	return g
}

func (g *scriptGroup) closeDisks(i int) {
	g.disks[i].Crash()
}

func (g *scriptGroup) crash(i int) {
	g.Crash(i)
	g.closeDisks(i)
	g.crashed[i].Store(true)
}

func (g *scriptGroup) kill(replicas ...int) {
	for _, i := range replicas {
		g.crash(i)
	}
	for _, i := range replicas {
		g.Kill(i)
		g.crashed[i].Store(false)
	}
}

// startRecovery kills the group, empties etcd, and begins to restore the journal of replica 0.
func (g *scriptGroup) startRecovery() {
	g.kill(0, 1)
	g.Store().Restore(nil)
	g.old, g.disks = g.disks[0], [2]*fakedisk.Disk{fakedisk.New(disks.Sync, 0), fakedisk.New(disks.Sync, 0)}
	g.start(0)
}

// start starts replica i. If that replica has yet to restore a journal, the operator asks it to.
func (g *scriptGroup) start(i int) {
	if i != 0 || g.old == nil {
		g.Start(i)
		return
	}
	defer g.old.Crash()
	g.restored = g.RestoreJournal(0, g.old.Open())
}

func (g *scriptGroup) finishRecovery() {
	g.t.Helper()
	mustSucceed(g.t, g.restored())
	g.startRecoveredGroup()
}

// startRecoveredGroup waits for the restored primary, and starts its backup.
func (g *scriptGroup) startRecoveredGroup() {
	g.t.Helper()
	g.old = nil
	g.AwaitInSync(1)
	g.Start(1)
	g.AwaitInSync(2)
}

func (g *scriptGroup) dial() *grpc.ClientConn {
	g.clients++
	return g.Dial(fmt.Sprint("client", g.clients))
}

func runScript(conn *grpc.ClientConn, timeout time.Duration, steps string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	out := new(script)
	err := conn.Invoke(ctx, scriptRun, wrapperspb.String(steps), out)
	return out.GetValue(), err
}

func (g *scriptGroup) run(steps string) string {
	g.t.Helper()
	conn := g.dial()
	defer conn.Close()
	out, err := runScript(conn, time.Minute, steps)
	if err != nil {
		g.t.Fatalf("%s: %v", steps, err)
	}
	return out
}

// begin starts a script and returns after half a second, in the middle of its first side effect.
func (g *scriptGroup) begin(steps string) { _, _ = runScript(g.dial(), 500*time.Millisecond, steps) }

func (g *scriptGroup) openStream(messages ...string) {
	g.t.Helper()
	stream, err := g.dial().NewStream(g.t.Context(), &scriptDesc.Streams[0], scriptOpen)
	for _, m := range messages {
		if err == nil {
			err = stream.SendMsg(wrapperspb.String(m))
		}
	}
	if err != nil {
		g.t.Fatal(err)
	}
	time.Sleep(500 * time.Millisecond)
}

func (g *scriptGroup) wantItems(want string) {
	g.t.Helper()
	conn := g.dial()
	out := new(script)
	defer conn.Close()
	if err := conn.Invoke(g.t.Context(), scriptList, new(script), out); err != nil || out.GetValue() != want {
		g.t.Errorf("the items are %q (%v), want %q", out.GetValue(), err, want)
	}
}

func (g *scriptGroup) wantKeys(want int) {
	g.t.Helper()
	var keys []any
	for key := range g.keys.Range {
		keys = append(keys, key)
	}
	if len(keys) != want {
		g.t.Errorf("the side effects used the idempotency keys %v, want %d keys", keys, want)
	}
}

// restart kills and starts all replicas, so that they replay their journals.
func (g *scriptGroup) restart() {
	g.kill(0, 1)
	time.Sleep(3 * time.Second) // the registrations expire
	g.Start(0)
	g.Start(1)
	g.Primary()
}

func TestRecoveryKeepsPendingWork(t *testing.T) {
	for _, tc := range []struct {
		name    string
		prepare func(*scriptGroup)
		items   string
		keys    int
	}{
		{"timers", func(g *scriptGroup) { g.run("timer:add:a timer:add:b") }, "a b", 0},
		{"SideEffect", func(g *scriptGroup) { g.begin("once:a once:b timer:add:c") }, "a b c", 2},
		{"Go", func(g *scriptGroup) { g.begin("go:once:a go:once:a") }, "a a", 2},
		{"stream", func(g *scriptGroup) { g.openStream("once:b timer:add:c", "once:a") }, "a b c", 2},
	} {
		for mode, opts := range map[string][]replica.Option{
			"active": nil, "cold": {replica.WithPassive(replica.Cold)},
		} {
			t.Run(tc.name+"/"+mode, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					g := newScriptGroup(t, nil, disks.Sync, opts...)
					tc.prepare(g)
					g.startRecovery()
					g.finishRecovery()
					g.restart() // the new journals must hold the pending work too
					time.Sleep(time.Second)
					g.wantItems(tc.items)
					g.wantKeys(tc.keys)
				})
			})
		}
	}
}

func TestRecoveryKeepsTimeMonotonic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		before := g.run("now")
		g.skew.Store(int64(-time.Hour))
		g.startRecovery()
		g.finishRecovery()
		if after := g.run("now"); after < before {
			t.Errorf("Now went back from %s to %s", before, after)
		}
	})
}

func TestClientContinuesAfterRecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		conn := g.dial()
		for i, want := range []codes.Code{codes.OK, codes.DataLoss, codes.OK} {
			if _, err := runScript(conn, time.Minute, fmt.Sprint("add:", i)); status.Code(err) != want {
				t.Fatalf("call %d returned %v, want %v", i, err, want)
			}
			if i == 0 {
				g.startRecovery()
				g.finishRecovery()
				time.Sleep(time.Second)
			}
		}
		g.wantItems("0 2")
	})
}

func TestCallingGroupResumesAfterRecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		back := newScriptGroup(t, nil, disks.Sync)
		front := newScriptGroup(t, back, disks.Sync)
		front.run("call:add:a read")

		front.begin("call:once:b add:answered") // in flight during the recovery
		back.startRecovery()
		back.finishRecovery()
		front.run("read call:add:c")

		back.startRecovery() // while the caller is idle
		back.finishRecovery()
		front.run("call:add:d read")

		front.restart() // the caller's state still has the callee's original group ID
		if got := front.run("call:add:e read"); got != "a b c d e" {
			t.Errorf("the called group has items %q, want a to e", got)
		}
		front.wantItems("answered")
	})
}

// A call with a ticket is deduplicated. One without fails, because the journal may be outdated.
func TestRecoveryCompletesNestedCallsOnce(t *testing.T) {
	for _, d := range []disks.Durability{disks.Sync, disks.Async} {
		t.Run(d.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				back := newScriptGroup(t, nil, disks.Sync)
				front := newScriptGroup(t, back, d)
				front.openStream("once:y call:add:c")
				front.begin("call:once:a add:x call:add:b add:z")
				front.startRecovery()
				time.Sleep(time.Second) // interrupt the recovery in the stream's cleanup
				back.wantItems("a")
				front.kill(0)
				front.start(0)
				front.finishRecovery()
				front.run("call:add:d")
				back.wantItems("a d")
				front.wantItems("x y")
				front.wantKeys(1)
			})
		})
	}
}

func TestRecoveryFromOlderJournal(t *testing.T) {
	for name, want := range map[string]string{"caller": "a b c", "callee": "a c", "callee without the session": "a c"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				back := newScriptGroup(t, nil, disks.Sync)
				front := newScriptGroup(t, back, disks.Sync)
				if name == "callee without the session" {
					back.run("add:a")
				} else {
					front.run("call:add:a")
				}
				g := back
				if name == "caller" {
					g = front
				}
				g.kill(0)
				older := g.disks[0]
				g.disks[0] = fakedisk.New(disks.Sync, 0)
				g.Start(0)
				front.run("call:add:b")
				g.crash(0)
				g.disks[0] = older
				g.startRecovery()
				g.finishRecovery()
				front.run("call:add:c")
				back.wantItems(want)
			})
		})
	}
}
