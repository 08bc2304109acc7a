package tasks

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestKeyIsRefusedWhilePendingAndForKeep(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		kept := understudy.NewTask[*text, *text]("kept", 10*time.Second)
		unkept := understudy.NewTask[*text, *text]("unkept", understudy.UniqueKeys)
		p := newProvider(t, time.Second)
		g := start(t, declare(kept.Handle(p.run("kept"), nil), unkept.Handle(p.run("unkept"), nil)))
		for _, of := range []*task{kept, unkept} {
			g.wantPending(of, "ann/1", false)
			g.must(g.startTask(of, "ann/1"))
			g.wantPending(of, "ann/1", true)
			g.wantCode(g.startTask(of, "ann/1"), codes.AlreadyExists)
		}

		time.Sleep(10 * time.Second)
		g.wantPending(kept, "ann/1", false)
		g.wantCode(g.startTask(kept, "ann/1"), codes.AlreadyExists)
		if pending := g.timers().Pending; pending != 1 {
			t.Errorf("%d timers remain, want only the TTL of the kept key", pending)
		}
		g.must(g.startTask(unkept, "ann/1"))

		time.Sleep(2 * time.Second)
		g.must(g.startTask(kept, "ann/1"))
	})
}

func TestFailedCallStartsNothing(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := newProvider(t, 0)
		g := start(t, declare(payout.Handle(p.run("payout"), record)))

		_, err := g.call(keyed, "ann", func(ctx context.Context) (string, error) {
			payout.Start(ctx, "ann/1", new(text))
			return "", status.Error(codes.NotFound, "injected")
		})
		g.wantCode(err, codes.NotFound)

		for want, second := range map[codes.Code]func(context.Context){
			codes.AlreadyExists:      func(ctx context.Context) { payout.Start(ctx, "ann/1", new(text)) },
			codes.FailedPrecondition: func(ctx context.Context) { payout.Start(ctx, "bob/1", new(text)) },
			codes.InvalidArgument:    func(ctx context.Context) { payout.Start(ctx, understudy.Key("ann", ""), nil) },
		} {
			g.wantCode(g.try(keyed, "ann", func(ctx context.Context) {
				put(ctx, "ann", "debited")
				payout.Start(ctx, "ann/1", new(text))
				second(ctx)
			}), want)
		}

		err = g.startTask(mail, "ann/1")
		if !strings.Contains(fmt.Sprint(err), "pass the result of Handle") {
			t.Errorf("an undeclared task has failed with %v", err)
		}

		time.Sleep(time.Second)
		g.wantRow("ann", "")
		p.wantAttempts(0)
	})
}

func TestFailedDoneIsRolledBackAndRepeatsTheAttempt(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		ready := time.Now().Add(3 * time.Second)
		done := func(ctx context.Context, key understudy.Path, request, result *text) error {
			if payout.IsPending(ctx, key) {
				t.Error("the task is pending in done")
			}
			err := record(ctx, key, request, result)
			if understudy.Now(ctx).Before(ready) {
				return errors.New("not yet")
			}
			return err
		}
		p := newProvider(t, 0)
		g := start(t, declare(payout.Handle(p.run("payout"), done)))
		g.must(g.startTask(payout, "ann/1"))
		time.Sleep(500 * time.Millisecond)
		g.wantPending(payout, "ann/1", true)

		time.Sleep(10 * time.Second)
		g.wantRow("ann/1", "payout ann/1;")
		p.wantExecuted("payout ann/1")
	})
}

// A retry would repeat the nested write.
func TestDoneThatFailsAfterANestedWriteIsADeadLetterAtOnce(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		ledger := start(t, nil, understudytest.Name("ledger"))
		post := ledger.request("ann", func(ctx context.Context) (string, error) {
			put(ctx, "ann", get(ctx, "ann")+"posted;")
			return "", nil
		})

		p := newProvider(t, 0)
		g := &group{service: new(service), t: t}
		g.Cluster = understudytest.Calling(func(process *understudytest.Process) understudytest.Release {
			conn := process.Dial("ledger")
			done := func(ctx context.Context, _ understudy.Path, _, _ *text) error {
				return errors.Join(conn.Invoke(ctx, keyed, post, new(text)), errors.New("injected"))
			}
			return g.release(payout.Handle(p.run("payout"), done))
		}).Start(t, 3, understudytest.Beside(ledger.Cluster))
		g.conn = g.Dial("another client")

		g.must(g.startTask(payout, "ann/1"))
		time.Sleep(10 * time.Second)
		p.wantAttempts(1)
		ledger.wantRow("ann", "posted;")
		if dead := g.timers().Dead; dead != 1 {
			t.Errorf("got %d dead letters, want 1", dead)
		}
	})
}

// The logged outcome of an attempt is no side effect that could turn the code into Unknown.
func TestUncoveredKeyInDoneKeepsItsCode(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		done := func(ctx context.Context, _ understudy.Path, request, result *text) error {
			return record(ctx, "bob", request, result)
		}
		s := new(service)
		u := s.release(payout.Handle(newProvider(t, 0).run("payout"), done)).StartUnit(t)
		g := &group{Cluster: u.Cluster, service: s, t: t, conn: u.Dial("client")}
		g.must(g.startTask(payout, "ann/1"))
		g.wantCode(u.Advance(500*time.Millisecond), codes.FailedPrecondition)
	})
}

func TestResultHasAtMost64KiB(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const largest = 64<<10 - 4 // the tag and the length take the rest
		results := map[string]*text{
			"ann/nil":       nil,
			"ann/largest":   wrapperspb.String(strings.Repeat("x", largest)),
			"ann/too large": wrapperspb.String(strings.Repeat("x", largest+1)),
			"ann/invalid":   wrapperspb.String("\xff"),
		}
		run := func(_ context.Context, _ string, request *text) (*text, error) {
			if request.Value == "ann/long error" {
				return nil, errors.New(strings.Repeat("x", 1<<20))
			}
			return results[request.Value], nil
		}
		done := func(ctx context.Context, key understudy.Path, _, result *text) error {
			put(ctx, key, fmt.Sprint(len(result.Value)))
			return nil
		}
		g := start(t, declare(payout.Handle(run, done)))

		want := map[understudy.Path]string{"ann/nil": "0", "ann/largest": fmt.Sprint(largest),
			"ann/too large": "", "ann/invalid": "", "ann/long error": ""}
		for key := range want {
			g.must(g.startTask(payout, key))
		}
		time.Sleep(500 * time.Millisecond)
		for key, row := range want {
			g.wantRow(key, row)
			g.wantPending(payout, key, row == "")
		}
		wantEqualReplicas(t, g.Cluster)
	})
}

func TestRunFindsItsKeyInTheContextToo(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		run := func(ctx context.Context, key string, _ *text) (*text, error) {
			return wrapperspb.String(fmt.Sprint(len(key), key == understudy.IdempotencyKey(ctx))), nil
		}
		g := start(t, declare(payout.Handle(run, record)))
		g.must(g.startTask(payout, "ann/1"))
		time.Sleep(100 * time.Millisecond)
		g.wantRow("ann/1", "32 true;")
	})
}

func TestCallWaitsUntilATaskHasEnded(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := newProvider(t, 3*time.Second)
		g := start(t, declare(payout.Handle(p.run("payout"), record)))
		g.must(g.startTask(payout, "ann/1"))

		got, err := g.call(keyed, "ann", func(ctx context.Context) (string, error) {
			if payout.IsPending(ctx, "ann/1") {
				return "", understudy.RetryOnChange(understudy.ErrTimeout, 10*time.Second)
			}
			return get(ctx, "ann/1"), nil
		})
		if got != "payout ann/1;" || err != nil {
			t.Errorf("the waiting call has returned %q, %v", got, err)
		}
	})
}

func TestOrderedStreamStartsATask(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := newProvider(t, 0)
		g := start(t, declare(payout.Handle(p.run("payout"), record)))

		stream, err := g.conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, streamed)
		g.must(err)
		g.must(stream.SendMsg(g.request("ann", func(ctx context.Context) (string, error) {
			payout.Start(ctx, "ann/1", wrapperspb.String("100"))
			err := understudy.Wait(ctx, time.Minute, func() bool { return !payout.IsPending(ctx, "ann/1") })
			return get(ctx, "ann/1"), err
		})))
		g.must(stream.CloseSend())

		reply := new(text)
		g.must(stream.RecvMsg(reply))
		if reply.Value != "payout 100;" {
			t.Errorf("the stream has sent %q", reply.Value)
		}
	})
}

// Tasks end throughout the upgrade, while each release is the primary and the other is a backup.
func TestReleaseMayChangeRunAndKeep(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := newProvider(t, 0)
		tick := func(ctx context.Context, key understudy.Path) error {
			mail.Start(ctx, understudy.Key(key, understudy.Now(ctx).UnixMicro()), new(text))
			monthly.Set(ctx, key, understudy.Now(ctx).Add(50*time.Millisecond))
			return nil
		}
		g := start(t, declare(mail.Handle(p.run("mail"), record), monthly.Handle(tick)))
		g.do("ann", func(ctx context.Context) { monthly.Set(ctx, "ann", understudy.Now(ctx)) })

		other := func(context.Context, string, *text) (*text, error) { return wrapperspb.String("other"), nil }
		unkept := understudy.NewTask[*text, *text]("mail", understudy.UniqueKeys)
		next := g.release(unkept.Handle(other, record), monthly.Handle(tick))
		upgraded := (g.Primary() + 1) % 3
		g.must(g.Deploy(next, upgraded))
		time.Sleep(time.Second)
		g.must(g.Replica(g.Primary()).Handover(t.Context(), fmt.Sprint("replica", upgraded)))
		time.Sleep(time.Second)

		g.do("ann", func(ctx context.Context) { monthly.Cancel(ctx, "ann") })
		time.Sleep(time.Second)
		wantEqualReplicas(t, g.Cluster)
		g.must(g.Compare())
	})
}

func TestMigrationStartsTasksButDoesNotRunThem(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := newProvider(t, 0)
		declared := mail.Handle(p.run("mail"), record)
		g := start(t, declare(declared))
		g.do("ann", func(ctx context.Context) { put(ctx, "ann", "new terms") })

		var hasFailed atomic.Bool
		announce := func(ctx context.Context, key understudy.Path, row *text) error {
			mail.Start(ctx, understudy.Key(key, "terms"), row)
			if !hasFailed.Swap(true) {
				return errors.New("the first batch is rolled back")
			}
			return nil
		}
		g.must(g.Deploy(g.release(declared, rows.Migrate(understudy.NewMigration("announce"), announce))))
		time.Sleep(15 * time.Second)

		p.wantAttempts(1)
		g.wantRow("ann/terms", "mail new terms;")
		wantEqualReplicas(t, g.Cluster)
	})
}

// startWithTimer starts a group with a pending timer that has the name of the task payout.
func startWithTimer(t *testing.T) *group {
	timer := understudy.NewTimer("payout")
	g := start(t, declare(timer.Handle(func(context.Context, understudy.Path) error { return nil })))
	g.do("ann", func(ctx context.Context) { timer.Set(ctx, "ann/1", understudy.Now(ctx).Add(20*time.Second)) })
	return g
}

func TestTaskCannotTakeTheNameOfAPendingTimer(t *testing.T) {
	for name, prepare := range map[string]func(g *group){
		"rolling upgrade": func(*group) {},
		"empty disk": func(g *group) {
			g.Stop(1)
			g.LoseDisk(1)
		},
		"all stopped": func(g *group) {
			g.Stop(0)
			g.Stop(2)
			g.Stop(1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				g := startWithTimer(t)
				prepare(g)
				err := g.Deploy(g.release(payout.Handle(newProvider(t, 0).run("payout"), record)), 1)
				if !strings.Contains(fmt.Sprint(err), "give the task another name") {
					t.Errorf("the deployment has returned %v", err)
				}
			})
		})
	}
}

func TestTaskMayTakeTheNameOfATimerWithoutRows(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := startWithTimer(t)
		time.Sleep(25 * time.Second)
		g.must(g.Deploy(g.release(payout.Handle(newProvider(t, 0).run("payout"), record))))
		g.must(g.startTask(payout, "ann/1"))
		time.Sleep(time.Second)
		g.wantRow("ann/1", "payout ann/1;")
	})
}

// No checkpoint has the timer when the power fails, so the release is accepted. Its data must open
// from then on, and the receiver must not get a request that no call has made.
func TestTimerOfAnEarlierReleaseDoesNotRunAsATask(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := startWithTimer(t)
		p := newProvider(t, 0)
		next := g.release(payout.Handle(p.run("payout"), record))
		g.PowerCut(0, 1, 2)
		g.must(g.Deploy(next))
		time.Sleep(25 * time.Second)

		g.PowerCut(0, 1, 2)
		g.must(g.Deploy(next))
		g.must(g.Deploy(next)) // one replica at a time
		p.wantAttempts(0)
		if retrying := g.timers().Retrying; retrying != 1 {
			t.Errorf("%d timers are being retried, want 1", retrying)
		}
	})
}

func TestReplayCallsNoProvider(t *testing.T) {
	t.Parallel()
	p := newProvider(t, 0)
	s := new(service)
	r := s.release(shop(p)...)
	request := s.request("di", func(ctx context.Context) (string, error) {
		put(ctx, "di/1/address", "declined")
		charge.Start(ctx, "di/1", new(text))
		return "", nil
	})

	understudytest.Replay(t, r.Register, func(ctx context.Context, conn *grpc.ClientConn) {
		if err := conn.Invoke(ctx, keyed, request, new(text)); err != nil {
			t.Error(err)
		}
		time.Sleep(time.Second)
	}, understudytest.Tables(r.Tables...), understudytest.ReplicaOptions(r.Options...))
	p.wantAttempts(3) // the charge, the shipment and the refund of the original
}

func TestOperatorSeesRetriesAndDiscardsTasks(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const (
			list    = pb.DeadLetterAction_DEAD_LETTER_ACTION_UNSPECIFIED
			retry   = pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY
			discard = pb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD
		)

		// The group's clock is the test's to advance, because 20 attempts take up to 16 hours.
		var skipped atomic.Int64
		began := time.Now()
		elapsed := func() time.Duration { return time.Since(began) + time.Duration(skipped.Load()) }

		var isRepaired atomic.Bool
		p := newProvider(t, 0)
		run := func(ctx context.Context, key string, request *text) (*text, error) {
			result, _ := p.run("payout")(ctx, key, request)
			if !isRepaired.Load() {
				return nil, status.Error(codes.PermissionDenied, "the answer is lost")
			}
			return result, nil
		}
		g := start(t, declare(payout.Handle(run, record)),
			understudytest.Clocks(func(string) func() time.Duration { return elapsed }),
			understudytest.WallClocks(func(string) func() time.Time {
				return func() time.Time { return began.Add(elapsed()) }
			}))

		large := strings.Repeat("x", 16<<10)
		g.must(g.startTask(payout, "ann/1"))
		g.do("bob", func(ctx context.Context) { payout.Start(ctx, "bob/1", wrapperspb.String(large)) })
		for range 20 {
			time.Sleep(2 * time.Second)
			skipped.Add(int64(2 * time.Hour))
		}
		g.conn = g.Dial("later client")
		p.wantAttempts(2 * 20)
		g.wantPending(payout, "ann/1", true)
		g.wantCode(g.startTask(payout, "ann/1"), codes.AlreadyExists)

		for key, want := range map[string]string{"ann": `"ann/1"`, "bob": ""} {
			letters := g.deadLetters(list, key)
			if len(letters) != 1 {
				t.Fatalf("%s has the dead letters %v", key, letters)
			}
			l := letters[0]
			isKnownKey := p.arguments[l.GetIdempotencyKey()] != ""
			hasCode := codes.Code(l.GetCode()) == codes.PermissionDenied
			if l.GetTask() != "payout" || l.GetRequestJson() != want || !isKnownKey || !hasCode {
				t.Errorf("%s has the dead letter %v", key, l)
			}
		}

		isRepaired.Store(true)
		g.deadLetters(retry, "ann")
		g.deadLetters(discard, "bob")
		time.Sleep(time.Second)
		p.wantAttempts(2*20 + 1)
		p.wantExecuted("payout ann/1", "payout "+large)
		g.wantRow("ann/1", "payout ann/1;")
		wantEqualReplicas(t, g.Cluster)
		g.must(g.Compare())

		// The discarded task has ended without done, and its key is in use until keep has passed.
		g.wantRow("bob/1", "")
		g.wantPending(payout, "bob/1", false)
		g.wantCode(g.startTask(payout, "bob/1"), codes.AlreadyExists)
		skipped.Add(int64(48 * time.Hour))
		time.Sleep(40 * time.Second)
		if timers := g.timers(); timers.Pending != 0 || timers.Dead != 0 {
			t.Errorf("timers remain: %+v", timers)
		}
	})
}
