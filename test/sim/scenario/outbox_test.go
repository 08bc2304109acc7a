package scenario

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/internal/tables"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func postFunc(ctx context.Context, conn *grpc.ClientConn, name string, keys ...string) error {
	return conn.Invoke(ctx, funcsPost, &rowScript{Name: name, Oneofs: keys}, new(emptypb.Empty))
}

// withCallee gives each replica a connection from dial. current returns that of the replica that
// is starting.
func withCallee(dial func() *grpc.ClientConn) (_ understudytest.Option, current func() *grpc.ClientConn) {
	var conn *grpc.ClientConn
	return understudytest.EachReplica(func(string) []replica.Option {
		conn = dial()
		if conn == nil {
			return nil
		}
		return []replica.Option{replica.WithCallees(conn)}
	}), func() *grpc.ClientConn { return conn }
}

// addTo adds to the number in a row, and returns the sum.
func addTo(ctx context.Context, key understudy.Path, delta int) int {
	row, _ := rowTable.Get(ctx, key)
	n, _ := strconv.Atoi(row.GetValue())
	rowTable.Put(ctx, key, wrapperspb.String(strconv.Itoa(n+delta)))
	return n + delta
}

// A numbering is a group that posts consecutive numbers to the same key of a callee, which appends
// them to a row unless it has an outage.
type numbering struct {
	*rowGroup
	callee *understudytest.Cluster
	outage outage
}

// newNumbering starts two replicas. Their function "next and more" calls after once it has posted.
func newNumbering(t *testing.T, after func(ctx context.Context, process int) error) *numbering {
	n := new(numbering)
	started := 0
	n.callee = newAppenders(t, "callee", func(ctx context.Context, _, _ string) error { return n.outage.check(ctx) })
	conn := n.callee.Dial("caller")
	n.rowGroup = newFuncs(t, 2, func() funcs {
		process := started
		started++
		next := func(ctx context.Context, key understudy.Path) error {
			return conn.Invoke(ctx, methodPost,
				&rowScript{Name: string(key), Oneofs: []string{fmt.Sprint(addTo(ctx, key, 1))}},
				new(emptypb.Empty))
		}
		return funcs{"next": next, "next and more": func(ctx context.Context, key understudy.Path) error {
			return cmp.Or(next(ctx, key), after(ctx, process))
		}}
	}, eachReplica(replica.WithCallees(conn)), understudytest.WallClocks(func(host string) func() time.Time {
		if strings.HasPrefix(host, "second") { // its calls have earlier times than those that it receives
			return func() time.Time { return time.Now().Add(-time.Hour) }
		}
		return time.Now
	}))
	return n
}

func (n *numbering) wantReceived(key, want string) {
	n.t.Helper()
	wantRow(n.t.(*testing.T), want, n.callee.Dial("reader"), key)
}

func TestOutboxKeepsItsOrderAcrossMoves(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNumbering(t, nil)
		n.InitShards()
		second := n.AddShard("second", 2)
		n.outage.start(codes.Unavailable)
		for i, move := range []func(){
			func() { second.TakeKeys("a") }, func() { second.Kill(second.Primary()) },
			func() { n.TakeKeys("a") }, func() { second.TakeKeys("a") },
		} {
			n.want(funcsRun, "a", "next", strconv.Itoa(i+1))
			move()
		}
		n.Kill(0)
		n.Kill(1)
		n.outage.Store(nil)
		time.Sleep(15 * time.Second)
		n.wantReceived("a", "1,2,3,4,")
	})
}

func TestOutboxOfAnEmptyRootMoves(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNumbering(t, nil)
		n.InitShards()
		second := n.AddShard("second", 1)
		n.outage.start(codes.Unavailable)
		n.want(funcsRun, "/a", "next", "1")
		second.TakeKeys("/a")
		time.Sleep(time.Second)
		if primaryStatus(second).Outbox.Calls != 1 {
			t.Error("the call has not moved with its key")
		}
		n.outage.Store(nil)
		time.Sleep(15 * time.Second)
		n.wantReceived("/a", "1,")
	})
}

// Another replica might have no connection on which to deliver the call.
func TestOneWayCallRequiresWithCallees(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := newAppenders(t, "callee", succeed).Dial("caller")
		g := newFuncs(t, 2, func() funcs {
			return funcs{"post": func(ctx context.Context, key understudy.Path) error {
				return conn.Invoke(ctx, methodPost, &rowScript{Name: "log", Oneofs: []string{string(key)}},
					new(emptypb.Empty))
			}}
		})
		for _, method := range []string{funcsRun, funcsPrimary} {
			_, err := g.call(time.Minute, method, "a", "post")
			wantErrorText(t, err, "replica.WithCallees")
		}
		time.Sleep(time.Second)
		wantRow(t, "", conn, "log")
	})
}

// The old group delivers a call and fires two timers after the moment that the new group starts
// from.
func TestNewGroupDoesNotRepeatTheCallsOfItsRows(t *testing.T) {
	t.Parallel()
	// Each function captures the state, and returns a function that starts a group from it.
	for name, capture := range map[string]func(*testing.T, shard) func(){
		"restore": func(_ *testing.T, s shard) func() { return s.save() },
		"replace": func(t *testing.T, s shard) func() {
			s.Link(1).Partition() // so that it cannot take over
			s.Network().Partition(simnet.Link{From: "replica0", To: "replica1"})
			return func() {
				s.Kill(0)
				s.Link(1).Heal()
				time.Sleep(10 * time.Second)
				_, err := adminOf(t, s.Cluster, 1).ReplaceGroup(t.Context(),
					&pb.ReplaceGroupRequest{Group: s.name, Replaces: s.View().Group.ID})
				mustSucceed(t, err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var o outage
				callee := newAppenders(t, "callee", func(context.Context, string, string) error { return o.err() })
				conn := callee.Dial("caller")
				send := func(ctx context.Context, key understudy.Path) error {
					if key == "call" {
						return conn.Invoke(ctx, methodRun, parseScript(string(key+" x")), new(script))
					}
					return conn.Invoke(ctx, methodPost, parseScript(string(key+" x")), new(emptypb.Empty))
				}
				g := newFuncs(t, 2, func() funcs {
					return funcs{"send": send, "fire": send, "soon": setIn(10 * time.Second), "late": setIn(time.Hour)}
				}, eachReplica(replica.WithCallees(conn), replica.WithMinInSync(1)))
				o.start(codes.Unavailable)
				for key, f := range map[string]string{"queued": "send", "post": "soon", "call": "soon", "z": "late"} {
					g.want(funcsRun, key, f, "")
				}
				time.Sleep(time.Second)
				restart := capture(t, shard{g, "test"})
				o.Store(nil)
				time.Sleep(20 * time.Second)
				restart()
				time.Sleep(time.Minute)
				wantEach := func(want string) {
					t.Helper()
					for _, key := range []string{"queued", "post", "call"} {
						wantRow(t, want, callee.Dial("reader"), key)
					}
				}
				wantEach("x,")
				g.wantTimers(1, 1)
				deadLetters(t, g.Cluster, retryAction, "")
				time.Sleep(time.Second)
				wantEach("x,x,")
			})
		})
	}
}

// The callee has executed the call, but its reply does not arrive.
func TestMoveWaitsForOneWayCallsInFlight(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNumbering(t, nil)
		n.InitShards()
		second := n.AddShard("second", 1)
		n.want(funcsRun, "a", "next", "1")
		time.Sleep(time.Second)
		replies := func(f func(simnet.Link)) {
			for i := range 3 {
				f(simnet.Link{From: fmt.Sprint("replica", i), To: "caller"})
			}
		}
		replies(n.callee.Network().Partition)
		n.want(funcsRun, "a", "next", "2")
		time.Sleep(10 * time.Millisecond)
		second.TakeKeys("b")
		began := time.Now()
		time.AfterFunc(3*time.Second, func() { replies(n.callee.Network().Heal) })
		second.TakeKeys("a")
		if time.Since(began) < 3*time.Second {
			t.Error("the slot has moved while its call had a ticket")
		}
		n.want(funcsRun, "a", "next", "3")
		time.Sleep(time.Second)
		n.wantReceived("a", "1,2,3,")
	})
}

func TestSlowBackupDoesNotResurrectADeliveredCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNumbering(t, func(_ context.Context, process int) error {
			time.Sleep(time.Duration(process) * 200 * time.Millisecond)
			return nil
		})
		n.want(funcsRun, "a", "next and more", "1")
		time.Sleep(time.Second)
		shard{n.rowGroup, "test"}.wantEqualReplicas()
		n.handOver()
		time.Sleep(time.Second)
		n.wantReceived("a", "1,")
	})
}

func TestPrimaryOnlyHandlerPostsOnlyIfItCommits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNumbering(t, func(context.Context, int) error {
			time.Sleep(2 * time.Second)
			return nil
		})
		_, err := n.call(time.Second, funcsPrimary, "a", "next and more")
		wantStatus(t, err, codes.DeadlineExceeded)
		n.outage.start(codes.Unavailable)
		n.want(funcsPrimary, "a", "next", "1")
		n.Kill(n.Primary())
		n.outage.Store(nil)
		time.Sleep(5 * time.Second)
		n.wantReceived("a", "1,")
	})
}

const (
	listAction    = pb.DeadLetterAction_DEAD_LETTER_ACTION_UNSPECIFIED
	retryAction   = pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY
	discardAction = pb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD
)

// deadLetters applies an action to the dead letters below key, and returns them.
func deadLetters(
	t *testing.T, c *understudytest.Cluster, action pb.DeadLetterAction, key string,
) (letters []*pb.DeadLettersResponse) {
	t.Helper()
	stream, err := adminOf(t, c, c.Primary()).DeadLetters(t.Context(),
		&pb.DeadLettersRequest{Group: primaryStatus(c).Group, Action: action, Key: []byte(key)})
	mustSucceed(t, err)
	for {
		letter, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return letters
		}
		mustSucceed(t, err)
		letters = append(letters, letter)
	}
}

func TestDeadCallsMoveAndAreRetriedOrDiscarded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var o outage
		var log logRecorder
		callee := receiverFaults["inner interceptor"](t, &o, understudytest.ClientOptions())
		conn := callee.Dial("caller")
		g := newFuncs(t, 1, func() funcs {
			return funcs{"post": func(ctx context.Context, key understudy.Path) error {
				return conn.Invoke(ctx, methodPost, &rowScript{Name: "log", Oneofs: []string{string(key)}},
					new(emptypb.Empty))
			}}
		}, eachReplica(replica.WithCallees(conn)), log.option())
		o.start(codes.InvalidArgument)
		for _, key := range []string{"a", "b", "c"} {
			g.want(funcsRun, key, "post", "")
		}
		time.Sleep(time.Second)
		log.want(t, "level=ERROR", "outbox call failed and is a dead letter", "InvalidArgument")
		o.Store(nil)
		g.InitShards()
		second := g.addShard("second")
		second.TakeKeys("a", "b", "c")
		second.handOver()
		time.Sleep(time.Second)
		letters := deadLetters(t, second.Cluster, listAction, "")
		if len(letters) != 3 || letters[0].GetCode() != uint32(codes.InvalidArgument) ||
			letters[0].GetMethod() != methodPost || primaryStatus(g.Cluster).Outbox.Dead != 0 {
			t.Fatalf("the new owner has the dead letters %v, want all three", letters)
		}
		deadLetters(t, second.Cluster, retryAction, "a")
		deadLetters(t, second.Cluster, discardAction, "b")
		time.Sleep(time.Second)
		wantRow(t, "a,", callee.Dial("reader"), "log")
		if got := primaryStatus(second.Cluster).Outbox; got != (replica.OutboxStatus{Dead: 1}) {
			t.Errorf("the outbox is %+v, want one dead letter", got)
		}
		second.wantEqualReplicas()
	})
}

func TestDeadTimersAreRetriedOrDiscarded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		g.code.Store(wrapperspb.String("reject"))
		g.run("timer:code,add:a timer:code,add:b")
		time.Sleep(5 * time.Second)
		letters := deadLetters(t, g.Cluster, listAction, "")
		if len(letters) != 2 || letters[0].GetTable() != tables.TimerTable("later") || letters[0].GetAttempts() != 1 {
			t.Fatalf("the dead letters are %v, want two timers", letters)
		}
		g.code.Store(nil)
		deadLetters(t, g.Cluster, retryAction, "code add:a")
		deadLetters(t, g.Cluster, discardAction, "code add:b")
		time.Sleep(time.Second)
		g.kill(g.Primary())
		g.wantItems("a")
		if got := primaryStatus(g.Cluster).Timers; got != (replica.TimerStatus{}) {
			t.Errorf("timers: %+v, want none", got)
		}
	})
}

// withBank runs test against two shards, in which "a" and "b" pay each other with one-way calls.
func withBank(t *testing.T, test func(t *testing.T, g *rowGroup, shards []shard, stopLoad func())) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var g *rowGroup
		callee, dial := withCallee(func() *grpc.ClientConn { return g.Dial("self") })
		g = newFuncs(t, 0, func() funcs {
			self := dial()
			return funcs{
				"pay": func(ctx context.Context, key understudy.Path) error {
					addTo(ctx, key, -1)
					return postFunc(ctx, self, "credit", map[string]string{"a": "b", "b": "a"}[string(key)])
				},
				"credit": func(ctx context.Context, key understudy.Path) error { addTo(ctx, key, 1); return nil },
			}
		}, callee)
		shards := []shard{g.addShard("a"), g.addShard("b")}
		g.InitShards()
		shards[0].TakeKeys("a")
		shards[1].TakeKeys("b")
		var stopped atomic.Bool
		var payers sync.WaitGroup
		for _, key := range []string{"a", "a", "a", "b"} {
			payers.Go(func() {
				for !stopped.Load() {
					_, _ = g.call(time.Minute, funcsRun, key, "pay")
					time.Sleep(2 * time.Millisecond)
				}
			})
		}
		stop := func() { stopped.Store(true); payers.Wait() }
		defer stop()
		time.Sleep(50 * time.Millisecond)
		test(t, g, shards, stop)
	})
}

// saveAll saves the shards as understudyctl does. before runs before the snapshot of each.
func (g *rowGroup) saveAll(shards []shard, before func(i int)) (files [2]bytes.Buffer, err error) {
	m := g.newMover()
	l, err := m.Survey(g.t.Context(), false)
	mustSucceed(g.t, err)
	err = m.Save(g.t.Context(), l, func(ctx context.Context, name string, _ func()) error {
		i := slices.IndexFunc(shards, func(s shard) bool { return s.name == name })
		before(i)
		stream, err := shards[i].admin().SaveSnapshot(ctx, &pb.SaveSnapshotRequest{Group: name})
		if err != nil {
			return err
		}
		return snapshot.ReceiveChunks(&files[i], stream.Recv)
	})
	return files, err
}

func TestShardsSaveIsAConsistentCut(t *testing.T) {
	withBank(t, func(t *testing.T, g *rowGroup, shards []shard, stopLoad func()) {
		files, err := g.saveAll(shards, func(i int) { time.Sleep(time.Duration(i) * 50 * time.Millisecond) })
		mustSucceed(t, err)
		stopLoad()
		wantTotal := func() {
			t.Helper()
			time.Sleep(time.Second)
			g.conn = g.Dial("auditor")
			var balances [2]int
			for i, key := range []string{"a", "b"} {
				row, err := g.call(time.Minute, funcsRun, key, "")
				mustSucceed(t, err)
				balances[i], _ = strconv.Atoi(row)
			}
			if balances[0] >= 0 || balances[0]+balances[1] != 0 {
				t.Errorf("the balances are %d, want a total of 0", balances)
			}
		}
		wantTotal()
		for _, s := range shards {
			s.restartEmpty()
		}
		for i, s := range shards {
			mustSucceed(t, restoreSnapshot(t, s.Cluster, files[i].Bytes()))
		}
		shards[0].wantAdoptionRefused() // so there are calls to send
		for _, s := range shards {
			s.adoptAll()
		}
		time.Sleep(5 * time.Second)
		wantTotal()
	})
}

// wantAdoptionRefused checks that an adoption without a choice for the unsent calls has no effect.
func (s shard) wantAdoptionRefused() {
	s.t.Helper()
	m := s.newMoverFor("")
	before, err := m.Survey(s.t.Context(), false)
	mustSucceed(s.t, err)
	outbox := primaryStatus(s.Cluster).Outbox
	if _, err := m.Adopt(s.t.Context(), s.name); !errors.Is(err, mover.ErrUnsentCalls) {
		s.t.Errorf("Adopt returned %v, want ErrUnsentCalls", err)
	}

	after, err := m.Survey(s.t.Context(), false)
	mustSucceed(s.t, err)
	if !after.HasSameRecords(before) || after.Map.Version != before.Map.Version {
		s.t.Error("the adoption has changed the slots or the map")
	}
	if got := primaryStatus(s.Cluster).Outbox; got.Dead != outbox.Dead {
		s.t.Errorf("the adoption has changed the outbox from %+v to %+v", outbox, got)
	}
}

// The receiver's later snapshot includes the payments that are unsent in the sender's.
func TestRestoreFromDifferentSavesRepeatsNoCall(t *testing.T) {
	withBank(t, func(t *testing.T, g *rowGroup, shards []shard, stopLoad func()) {
		sender, receiver := shards[0], shards[1]
		files, err := g.saveAll(shards, func(int) { time.Sleep(20 * time.Millisecond) })
		mustSucceed(t, err)
		stopLoad()
		time.Sleep(time.Second)
		balance, err := g.call(time.Minute, funcsRun, "b", "")
		mustSucceed(t, err)
		receiver.save()()
		sender.restartEmpty()
		mustSucceed(t, restoreSnapshot(t, sender.Cluster, files[0].Bytes()))

		sender.wantAdoptionRefused()
		receiver.wantAdoptionRefused()
		for _, s := range shards {
			_, err := s.newMoverFor(mover.HoldCalls).Adopt(t.Context(), s.name)
			mustSucceed(t, err)
		}
		time.Sleep(5 * time.Second)
		g.conn = g.Dial("auditor")
		g.want(funcsRun, "b", "", balance)

		held := len(deadLetters(t, sender.Cluster, listAction, ""))
		discarded := len(deadLetters(t, sender.Cluster, discardAction, ""))
		if left := len(deadLetters(t, sender.Cluster, listAction, "")); held == 0 || discarded != held || left > 0 {
			t.Errorf("%d dead letters were held, %d were discarded, and %d are left", held, discarded, left)
		}
	})
}

// The other shard keeps the payments that it has received since the save.
func TestRestoreOfOneShardRepeatsNoCall(t *testing.T) {
	withBank(t, func(t *testing.T, g *rowGroup, shards []shard, stopLoad func()) {
		files, err := g.saveAll(shards, func(int) { time.Sleep(20 * time.Millisecond) })
		mustSucceed(t, err)
		stopLoad()
		time.Sleep(time.Second)
		balance, err := g.call(time.Minute, funcsRun, "b", "")
		mustSucceed(t, err)
		wantDead := func() {
			t.Helper()
			time.Sleep(time.Second)
			g.conn = g.Dial("auditor")
			g.want(funcsRun, "b", "", balance)
			if got := primaryStatus(shards[0].Cluster).Outbox; got.Dead == 0 || got.Calls > 0 {
				t.Errorf("the outbox is %+v, want only dead letters", got)
			}
		}
		shards[0].restartEmpty()
		mustSucceed(t, restoreSnapshot(t, shards[0].Cluster, files[0].Bytes()))
		shards[0].adoptAll()
		wantDead()

		files, err = g.saveAll(shards, func(int) {}) // restoring both must not revive those dead letters
		mustSucceed(t, err)
		for i, s := range shards {
			s.restartEmpty()
			mustSucceed(t, restoreSnapshot(t, s.Cluster, files[i].Bytes()))
		}
		for _, s := range shards {
			s.adoptAll()
		}
		wantDead()
	})
}

// At the snapshot, the calls have tickets for a shard that has lost their slot. The original group
// is redirected, and sends them with new tickets.
func TestRestoredGroupGivesNoSecondTicket(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		callee := newFuncs(t, 2, func() funcs {
			return funcs{"add": func(ctx context.Context, key understudy.Path) error { addTo(ctx, key, 1); return nil }}
		})
		callee.InitShards()
		second := callee.AddShard("second", 1)
		conn := callee.Dial("caller")
		g := newFuncs(t, 2, func() funcs {
			return funcs{
				"post": func(ctx context.Context, key understudy.Path) error {
					return postFunc(ctx, conn, "add", string(key))
				},
				"call": func(ctx context.Context, key understudy.Path) error {
					return conn.Invoke(ctx, funcsRun, &rowScript{Name: "add", Oneofs: []string{string(key)}},
						new(script))
				},
			}
		}, eachReplica(replica.WithCallees(conn)), understudytest.Name("front"))
		g.want(funcsRun, "post", "post", "")
		g.want(funcsRun, "call", "call", "")
		time.Sleep(time.Second)
		links := func(f func(simnet.Link)) {
			for i := range 2 {
				f(simnet.Link{From: "caller", To: fmt.Sprint("replica", i)})
			}
		}
		links(callee.Network().Partition)
		g.want(funcsRun, "post", "post", "")
		_, _ = g.call(100*time.Millisecond, funcsRun, "call", "call")
		restore := shard{g, "front"}.save()
		second.TakeKeys("post", "call")
		links(callee.Network().Heal)
		g.want(funcsRun, "call", "", "")
		awaitOutbox := func() {
			for range 60 {
				time.Sleep(time.Second)
				if primaryStatus(g.Cluster).Outbox.Calls == 0 {
					return
				}
			}
			t.Fatal("the outbox still has a call")
		}
		awaitOutbox()
		restore()
		awaitOutbox()
		callee.want(funcsRun, "post", "", "2")
		callee.want(funcsRun, "call", "", "2")
		if got := primaryStatus(g.Cluster).Outbox; got.Dead != 1 {
			t.Errorf("the outbox is %+v, want a dead letter", got)
		}
	})
}

func TestShardsSaveFailsIfAPrimaryChanges(t *testing.T) {
	withBank(t, func(t *testing.T, g *rowGroup, shards []shard, _ func()) {
		_, err := g.saveAll(shards, func(i int) {
			if i == 1 {
				time.Sleep(10 * time.Millisecond)
				shards[0].handOver()
			}
		})
		wantErrorText(t, err, "a primary has changed")
	})
}
