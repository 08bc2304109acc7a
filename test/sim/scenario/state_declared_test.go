package scenario

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The test follows the runbook for the state quota.
func TestRollingUpgradeThatDeclaresTheReserveRescuesAFullGroup(t *testing.T) {
	t.Parallel()
	f := funcs{"add": putKilobyte, "lease": setIn(time.Hour),
		"ack": func(ctx context.Context, key understudy.Path) error {
			rowTable.Delete(ctx, key)
			later.Cancel(ctx, key)
			return nil
		}}
	release := understudytest.Release{
		Version:  "1",
		Register: func(r grpc.ServiceRegistrar) { r.RegisterService(&funcsDesc, f) },
		Tables:   []understudy.Declaration{rowTable, later.Handle(markFired)},
		Options:  []replica.Option{replica.WithStateQuota(32 << 10)},
	}

	synctest.Test(t, func(t *testing.T) {
		g := &rowGroup{t: t, Cluster: release.Start(t, 3)}
		g.conn = g.Dial("client")
		jobs := g.fillUp(funcsRun, "add")
		_, err := g.call(time.Minute, funcsClaim, "full0", "lease")
		for _, name := range []string{funcsClaim, "understudy.v1.reserve", "replica.WithReserve"} {
			wantOutcome(t, err, name)
		}

		release.Version = "2"
		release.Options = append(release.Options, replica.WithReserve(replica.ReserveClaiming, funcsClaim))
		mustSucceed(t, g.Deploy(release))

		for i := range jobs {
			_, err := g.call(time.Minute, funcsClaim, fmt.Sprint("full", i), "lease")
			mustSucceed(t, err)
			g.want(funcsFinish, fmt.Sprint("full", i), "ack", "")
		}
		if s := g.state(); s.Bytes > 0 {
			t.Errorf("after all jobs: %+v", s)
		}
	})
}

func TestReserveDeclarationMattersOnlyAtThePrimary(t *testing.T) {
	declared := false
	withRows(t, func(t *testing.T, g *rowGroup) {
		restart := func(replicas ...int) {
			g.PowerCut(replicas...)
			for _, i := range replicas {
				g.Start(i)
			}
			g.AwaitInSync(2)
		}

		g.fillQuota()
		declared = true
		restart(1)
		g.wantQuotaError(rowsRun, "a", "add:x") // only the backup declares it

		g.handOver()
		g.want(rowsRun, "a", "add:1", "1") // only the primary does
		g.want(rowsPrimary, "a", "add:2", "12")
		g.open(g.conn, rowsEdit, "s").send("add:1").want("1").send("fill:30000").wantCode(codes.ResourceExhausted)
		g.wantQuotaError(rowsRun, "a", "fill:30000")
		g.wantNoMismatch()

		wait := g.start(rowsRun, "a", "add:3 hold add:4", "1234")
		restart(1) // the new primary does not
		g.release()
		wait()
		g.wantQuotaError(rowsRun, "a", "add:y")

		for _, declared = range []bool{false, true} {
			restart(0, 1)
			g.conn = g.Dial(fmt.Sprint("client", declared))
			g.want(rowsGet, "a", "", "1234")
			g.wantNoMismatch()
			mustSucceed(t, g.Compare())
		}
	}, withDisks, understudytest.EachReplica(func(string) []replica.Option {
		opts := []replica.Option{replica.WithStateQuota(smallQuota)}
		if declared {
			opts = append(opts, replica.WithReserve(replica.ReserveFinishing, rowsRun, rowsPrimary, rowsEdit))
		}
		return opts
	}))
}

func TestReserveDeclarationMustNameAWritingMethodOrATimer(t *testing.T) {
	var opts []replica.Option
	withRows(t, func(t *testing.T, g *rowGroup) {
		for _, name := range []string{"/no.Such/Method", "no-such-timer", rowsDesc.ServiceName, rowsGet} {
			opts = []replica.Option{replica.WithReserve(replica.ReserveClaiming, name)}
			i := g.AddReplica()
			g.Start(i)
			wantOutcome(t, g.AwaitExit(i), name)
		}
	}, understudytest.EachReplica(func(string) []replica.Option { return opts }))
}

// The workers lease all that they can, and die. The end of a lease adds more than its timer frees.
func TestLeasesEndAfterClaimsHaveTakenTheirSpace(t *testing.T) {
	for name, tt := range map[string]struct {
		timer    *understudy.Timer
		declared []string
	}{
		"a lease timer":    {understudy.NewLeaseTimer("end"), nil},
		"a declared timer": {understudy.NewTimer("end"), []string{"end"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			lease := func(ctx context.Context, key understudy.Path) error {
				tt.timer.Set(ctx, key, understudy.Now(ctx).Add(time.Second))
				return nil
			}
			end := tt.timer.Handle(func(ctx context.Context, key understudy.Path) error {
				putText(ctx, key+"/event", "ended", understudy.TTL(time.Second))
				return nil
			})
			options := append(workerOptions(16<<10), replica.WithReserve(replica.ReserveFinishing, tt.declared...))

			withFuncs(t, 2, funcs{"add": putKilobyte, "lease": lease}, func(_ *testing.T, g *rowGroup) {
				g.fillUp(funcsRun, "add")
				g.wantTimers(g.fillUp(funcsClaim, "lease"), 0)
				time.Sleep(15 * time.Second)
				g.wantTimers(0, 0)
			}, understudytest.Tables(rowTable, end), eachReplica(options...))
		})
	}
}

// Each stream waits for a row that another call changes, and then grows the state.
func TestWaitingStreamUsesTheReserveOfItsOwnMethod(t *testing.T) {
	f := funcs{
		"add": putKilobyte,
		"signal": func(ctx context.Context, key understudy.Path) error {
			putText(ctx, key, "1")
			return nil
		},
		"reset": func(ctx context.Context, key understudy.Path) error {
			putText(ctx, key, "0")
			return nil
		},
		"await": func(ctx context.Context, key understudy.Path) error {
			err := understudy.Wait(ctx, time.Minute, func() bool {
				row, _ := rowTable.Get(ctx, key)
				return row.GetValue() == "1"
			})
			if err != nil {
				return err
			}
			return appendTo(ctx, key+"/log", "x")
		},
	}

	for _, waker := range []string{funcsRun, producerStream, workerStream} {
		t.Run(waker, func(t *testing.T) {
			withFuncStreams(t, f, func(_ *testing.T, g *rowGroup) {
				g.want(funcsRun, "q", "reset", "0")
				g.fillUp(funcsRun, "add")
				producer := g.open(g.conn, producerStream, "q").send("await")
				worker := g.open(g.conn, workerStream, "q").send("await")
				time.Sleep(time.Second)

				if waker == funcsRun {
					g.want(waker, "q", "signal", "1")
				} else {
					g.open(g.conn, waker, "q").send("signal").want("signal")
				}
				worker.want("await")
				producer.wantCode(codes.ResourceExhausted)
				g.want(funcsRun, "q/log", "", "x")
			}, withReserve(replica.ReserveClaiming, workerStream))
		})
	}
}

// The second waiter undoes the change, so the first sees it only if it resumes in the same turn.
func TestFullGroupWakesStreamsWithEqualDeclarationsInTheSameTurn(t *testing.T) {
	set := func(text string) func(context.Context, understudy.Path) error {
		return func(ctx context.Context, key understudy.Path) error {
			putText(ctx, key, text)
			return nil
		}
	}
	await := func(ctx context.Context, key understudy.Path) error {
		return understudy.Wait(ctx, 10*time.Second, func() bool {
			row, _ := rowTable.Get(ctx, key)
			return row.GetValue() == "1"
		})
	}
	f := funcs{"add": putKilobyte, "signal": set("1"), "reset": set("0"), "await": await}

	withFuncStreams(t, f, func(_ *testing.T, g *rowGroup) {
		g.want(funcsRun, "q", "reset", "0")
		g.fillUp(funcsRun, "add")
		first := g.open(g.conn, workerStream, "q").send("await")
		time.Sleep(time.Second)
		second := g.open(g.conn, producerStream, "q").send("await").send("reset")
		time.Sleep(time.Second)

		g.open(g.conn, producerStream, "q").send("signal").want("signal")
		second.want("await").want("reset")
		first.want("await")
	})
}

// The delivery takes the state from about half of its quota to 113 %.
func TestLargeDeliveryFromAnotherShardUsesTheReserveOfAGroupWithSpace(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newTellers(t, nil)
		c.AddShard("s1", 1)
		target := c.AddShard("s2", 1)
		c.InitShards()
		first := strings.Repeat("a", 200)
		second := strings.Repeat("b", 200)
		target.TakeKeys(understudy.Path(first), understudy.Path(second))

		conn := c.Dial("client")
		payAccount(t, conn, first, transport.CallGroup("test.s1"))
		wantCredits(t, conn, first, 1)
		setStateQuota(t, target, 2*primaryStatus(target).State.Bytes*100/113, 0)

		payAccount(t, conn, second, transport.CallGroup("test.s1"))
		wantCredits(t, conn, second, 1)
	})
}

// The method is not internal, so the receiver has had no reason to fetch the sender's key.
func TestFullShardFetchesTheKeyOfASender(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var self *grpc.ClientConn
		f := funcs{"add": putKilobyte, "store": markFired, "post": func(ctx context.Context, _ understudy.Path) error {
			return self.Invoke(ctx, funcsPost, &rowScript{Name: "store", Oneofs: []string{"inbox"}}, new(emptypb.Empty))
		}}
		g := newFuncs(t, 0, func() funcs { return f }, understudytest.EachReplica(func(string) []replica.Option {
			return []replica.Option{replica.WithCallees(self)}
		}))
		self = g.Dial("self")
		sender := g.AddShard("s1", 1)
		full := g.AddShard("s2", 1)
		g.InitShards()
		sender.TakeKeys("sender")
		full.TakeKeys("inbox")

		_, err := g.call(time.Minute, funcsRun, "inbox/old", "add")
		mustSucceed(t, err)
		setStateQuota(t, full, primaryStatus(full).State.Bytes, 0)

		g.want(funcsRun, "sender", "post", "")
		time.Sleep(5 * time.Second)
		g.want(funcsRun, "inbox", "", "fired")
	})
}

func TestDeliveryFromAnotherShardUsesTheReserve(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newTellers(t, nil)
		c.AddShard("s1", 1)
		full := c.AddShard("s2", 1)
		c.InitShards()
		accounts := []understudy.Path{"new", "a", "b", "c", "d", "e", "f", "g", "h"}
		full.TakeKeys(accounts...)

		conn := c.Dial("client")
		for _, account := range accounts[1:] {
			payAccount(t, conn, string(account), transport.CallGroup("test.s1"))
		}
		wantCredits(t, conn, "h", 1)
		setStateQuota(t, full, primaryStatus(full).State.Bytes, 0)

		payAccount(t, conn, "new", transport.CallGroup("test.s1"))
		wantCredits(t, conn, "new", 1)
	})
}
