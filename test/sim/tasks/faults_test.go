package tasks

import (
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

var (
	payout     = newTask("payout")
	mail       = newTask("mail")
	charge     = newTask("charge")
	ship       = newTask("ship")
	refund     = newTask("refund")
	instalment = newTask("instalment")
	monthly    = understudy.NewTimer("monthly")
)

const instalments = 6

// shop returns the declarations of a payout, a mail, a saga with a refund, and instalments.
func shop(p *provider) []understudy.Declaration {
	shipOrder := func(ctx context.Context, order understudy.Path, _, _ *text) error {
		ship.Start(ctx, order, wrapperspb.String(get(ctx, understudy.Key(order, "address"))))
		return nil
	}
	refundIfDeclined := func(ctx context.Context, order understudy.Path, request, result *text) error {
		if result.Value == "declined" {
			refund.Start(ctx, order, wrapperspb.String(string(order)))
		}
		return record(ctx, order, request, result)
	}
	chargeMonth := func(ctx context.Context, plan understudy.Path) error {
		put(ctx, plan, get(ctx, plan)+"|")
		month := len(get(ctx, plan))
		instalment.Start(ctx, understudy.Key(plan, month), wrapperspb.String(fmt.Sprint(month)))
		if month < instalments {
			monthly.Set(ctx, plan, understudy.Now(ctx).Add(2*time.Second))
		}
		return nil
	}

	return declare(
		payout.Handle(p.run("payout"), record),
		mail.Handle(p.run("mail"), record),
		charge.Handle(p.run("charge"), shipOrder),
		ship.Handle(p.run("ship"), refundIfDeclined),
		refund.Handle(p.run("refund"), record),
		instalment.Handle(p.run("instalment"), record),
		monthly.Handle(chargeMonth))
}

// A fault strikes while the provider is working. It returns any further group of the service.
type fault func(g *group, p *provider) (shard *understudytest.Cluster)

var faults = map[string]fault{
	"none": func(*group, *provider) *understudytest.Cluster { return nil },
	"provider down": func(_ *group, p *provider) *understudytest.Cluster {
		p.failFor(5 * time.Second)
		return nil
	},
	"kill": func(g *group, _ *provider) *understudytest.Cluster {
		i := g.Primary()
		g.Kill(i)
		g.Start(i)
		return nil
	},
	"hang": func(g *group, _ *provider) *understudytest.Cluster {
		i := g.Primary()
		host := fmt.Sprint("replica", i)
		g.Network().Pause(host)
		g.Link(i).Partition()
		time.Sleep(5 * time.Second)
		g.Network().Resume(host)
		g.Link(i).Heal()
		return nil
	},
	"stop": func(g *group, _ *provider) *understudytest.Cluster {
		i := g.Primary()
		g.Stop(i)
		g.Start(i)
		return nil
	},
	"power cut": func(g *group, _ *provider) *understudytest.Cluster {
		g.PowerCut(0, 1, 2)
		for i := range 3 {
			g.Start(i)
		}
		return nil
	},
	"upgrade": func(g *group, p *provider) *understudytest.Cluster {
		next := g.release(shop(p)...)
		next.Version = "2"
		g.must(g.Deploy(next))
		return nil
	},
	"move": func(g *group, _ *provider) *understudytest.Cluster {
		g.InitShards()
		shard := g.AddShard("two", 3)
		shard.TakeKeys("ann", "bob", "cy", "di", "ed")
		return shard
	},
	"restore": func(g *group, _ *provider) *understudytest.Cluster {
		snapshot, err := g.SaveSnapshot()
		g.must(err)
		time.Sleep(20 * time.Second) // every task ends, and the restore undoes that
		g.restore(snapshot)
		return nil
	},
}

func (g *group) restore(snapshot []byte) {
	g.PowerCut(0, 1, 2)
	for i := range 3 {
		g.LoseDisk(i)
	}

	g.must(g.RestoreSnapshot(0, snapshot)())
	g.Start(1)
	g.Start(2)
	g.AwaitInSync(3)
	g.conn = g.Dial("another client")
}

func TestEachOperationIsExecutedOnceAndRecordedOnce(t *testing.T) {
	t.Parallel()
	for setup, option := range map[string]understudytest.Option{
		"default":       understudytest.ReplicaOptions(),
		"quorum commit": understudytest.ReplicaOptions(replica.WithQuorumCommit()),
		"warm backups":  understudytest.ReplicaOptions(replica.WithPassive(replica.Warm)),
		"cold backups":  understudytest.ReplicaOptions(replica.WithPassive(replica.Cold)),
		"async journal": understudytest.Journals(journal.Async),
	} {
		for name, strike := range faults {
			t.Run(setup+"/"+name, func(t *testing.T) {
				inBubble(t, func(t *testing.T) { checkShop(t, option, strike) })
			})
		}
	}
}

func checkShop(t *testing.T, option understudytest.Option, strike fault) {
	p := newProvider(t, 700*time.Millisecond)
	p.losesFirstAnswers = true
	g := start(t, shop(p), option)

	// Pay out a whole balance. Money that arrives before a retry must not be paid out too.
	g.do("ann", func(ctx context.Context) { put(ctx, "ann", "100") })
	g.do("ann", func(ctx context.Context) {
		payout.Start(ctx, "ann/1", wrapperspb.String(get(ctx, "ann")))
		put(ctx, "ann", "0")
	})
	g.do("ann", func(ctx context.Context) { put(ctx, "ann", "30") })

	// A primary-only handler computes another code in each run.
	code, err := g.call(primaryOnly, "bob", func(ctx context.Context) (string, error) {
		code := rand.Text()
		mail.Start(ctx, "bob/1", wrapperspb.String(code))
		return code, nil
	})
	g.must(err)

	for order, address := range map[understudy.Path]string{"cy/1": "home", "di/1": "declined"} {
		g.do(understudy.SplitKey(order)[0], func(ctx context.Context) {
			put(ctx, understudy.Key(order, "address"), address)
			charge.Start(ctx, order, wrapperspb.String(string(order)))
		})
	}
	g.do("ed", func(ctx context.Context) { monthly.Set(ctx, "ed", understudy.Now(ctx)) })

	time.Sleep(300 * time.Millisecond)
	shard := strike(g, p)
	time.Sleep(25 * time.Second)

	want := []string{"payout 100", "mail " + code, "charge cy/1", "ship home",
		"charge di/1", "ship declined", "refund di/1"}
	g.wantRow("ann", "30")
	g.wantRow("ann/1", "payout 100;")
	g.wantRow("bob/1", "mail "+code+";")
	g.wantRow("cy/1", "ship home;")
	g.wantRow("di/1", "declined;refund di/1;")
	for month := 1; month <= instalments; month++ {
		want = append(want, fmt.Sprint("instalment ", month))
		g.wantRow(understudy.Key("ed", month), fmt.Sprint("instalment ", month, ";"))
	}
	p.wantExecuted(want...)

	g.wantCode(g.startTask(payout, "ann/1"), codes.AlreadyExists)
	wantEqualReplicas(t, g.Cluster)
	if shard != nil {
		wantEqualReplicas(t, shard)
	}
}

// The primary dies between the entry that fires the task's timer and the entry with the result. Its
// successor inherits an open turn, and must not call run while that turn holds the keys.
func TestSuccessorFailsAnInheritedAttempt(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		const delay = 5 * time.Second
		p := newProvider(t, delay)

		// The two entries normally travel together, so pause the timer's handler between them.
		paused := tables.DeclareFunc(func(c *tables.Catalog) error {
			finish := c.Timers["payout"]
			c.Timers["payout"] = func(ctx context.Context, key string) error {
				time.Sleep(100 * time.Millisecond)
				return finish(ctx, key)
			}
			return nil
		})
		g := start(t, declare(payout.Handle(p.run("payout"), record), paused))
		g.must(g.startTask(payout, "ann/1"))
		time.Sleep(delay + 50*time.Millisecond)

		i := g.Primary()
		g.Crash(i)
		time.Sleep(500 * time.Millisecond)
		g.wantPrompt("a call with the task's key", func() { g.do("ann", func(context.Context) {}) })
		if retrying := g.timers().Retrying; retrying != 1 {
			t.Errorf("%d tasks are being retried, want 1", retrying)
		}
		p.wantAttempts(1)

		g.Reap(i)
		g.Start(i)
		time.Sleep(2 * delay)
		g.wantRow("ann/1", "payout ann/1;")
		p.wantExecuted("payout ann/1")
		wantEqualReplicas(t, g.Cluster)
	})
}

// A deposed primary receives its answer after the successor has ended the task.
func TestLateResultOfADeposedPrimaryIsIgnored(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		first := make(chan struct{}, 1)
		first <- struct{}{}
		run := func(context.Context, string, *text) (*text, error) {
			select {
			case <-first:
				time.Sleep(4 * time.Second) // whatever happens to the context
				return wrapperspb.String("late"), nil
			default:
				return wrapperspb.String("prompt"), nil
			}
		}
		g := start(t, declare(payout.Handle(run, record)))
		g.must(g.startTask(payout, "ann/1"))
		time.Sleep(100 * time.Millisecond)

		faults["hang"](g, nil)
		g.AwaitInSync(3)
		g.wantRow("ann/1", "prompt;")
		wantEqualReplicas(t, g.Cluster)
	})
}

// A failover could lose the call, and the payment would remain.
func TestStartThatOnlyThePrimaryHasDoesNotRun(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := newProvider(t, 0)
		g := start(t, declare(payout.Handle(p.run("payout"), record)))
		g.do("ann", func(context.Context) {})

		backups := []int{(g.Primary() + 1) % 3, (g.Primary() + 2) % 3}
		for _, i := range backups {
			g.Network().Pause(fmt.Sprint("replica", i))
		}
		result := make(chan error, 1)
		go func() { result <- g.startTask(payout, "ann/1") }()
		time.Sleep(300 * time.Millisecond)
		if pending := g.timers().Pending; pending != 1 {
			t.Fatalf("the primary has %d timers, so the test shows nothing", pending)
		}
		p.wantAttempts(0)

		for _, i := range backups {
			g.Network().Resume(fmt.Sprint("replica", i))
		}
		g.must(<-result)
		time.Sleep(time.Second)
		p.wantAttempts(1)
	})
}

// Quorum commit spares tasks the wait for the slowest backup too.
func TestQuorumCommitRunsTasksWithoutTheSlowestBackup(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := newProvider(t, 0)
		g := start(t, declare(payout.Handle(p.run("payout"), record)),
			understudytest.ReplicaOptions(replica.WithQuorumCommit()))
		g.do("ann", func(context.Context) {})
		time.Sleep(time.Second)

		slow := fmt.Sprint("replica", (g.Primary()+1)%3)
		g.Network().Pause(slow)
		defer g.Network().Resume(slow)
		g.must(g.startTask(payout, "ann/1"))
		time.Sleep(100 * time.Millisecond)
		p.wantAttempts(1)
	})
}

// The quota refuses new tasks, and those that it has accepted end in the reserve. If their
// functions done need more than the reserve, they stay pending until there is space.
func TestAcceptedTasksEndAtAFullQuota(t *testing.T) {
	t.Parallel()
	for name, receiptSize := range map[string]int{"within the reserve": 0, "beyond the reserve": 1000} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) { checkFullQuota(t, receiptSize) })
		})
	}
}

func checkFullQuota(t *testing.T, receiptSize int) {
	const quota = 256 << 10
	done := func(ctx context.Context, key understudy.Path, request, result *text) error {
		put(ctx, understudy.Key(key, "receipt"), strings.Repeat("x", receiptSize))
		return record(ctx, key, request, result)
	}
	p := newProvider(t, 0)
	p.losesFirstAnswers = true
	p.failFor(2 * time.Second)
	g := start(t, declare(payout.Handle(p.run("payout"), done)),
		understudytest.ReplicaOptions(replica.WithStateQuota(quota)))
	g.do("ballast", func(ctx context.Context) { put(ctx, "ballast", strings.Repeat("x", quota*3/4)) })

	var accepted []understudy.Path
	for refusals := 0; refusals < 10; {
		key := understudy.Key(fmt.Sprint("a", len(accepted)), "1")
		switch err := g.startTask(payout, key); status.Code(err) {
		case codes.OK:
			accepted = append(accepted, key)
		case codes.ResourceExhausted:
			refusals++
		default:
			t.Fatal(err)
		}
	}
	time.Sleep(20 * time.Second)

	last := accepted[len(accepted)-1]
	if receiptSize == 0 {
		g.wantPending(payout, last, false)
	} else if state := g.Replica(g.Primary()).Status().State; state.Bytes > quota*3/2 {
		t.Errorf("the tasks have grown the state to %d bytes", state.Bytes)
	}

	g.do("ballast", func(ctx context.Context) { rows.Delete(ctx, "ballast") })
	time.Sleep(40 * time.Second)

	var want []string
	for _, key := range accepted {
		want = append(want, "payout "+string(key))
		g.wantRow(key, "payout "+string(key)+";")
	}
	p.wantExecuted(want...)
	wantEqualReplicas(t, g.Cluster)
}

// The client names an operation, so a restore does not make it pay again.
func TestClientRepeatsAnOrderThatARestoreHasLost(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		p := newProvider(t, 0)
		g := start(t, declare(payout.Handle(p.run("payout"), record)))
		snapshot, err := g.SaveSnapshot()
		g.must(err)
		g.must(g.startTask(payout, "ann/1"))
		time.Sleep(time.Second)

		g.restore(snapshot)
		g.must(g.startTask(payout, "ann/1"))
		time.Sleep(time.Second)
		p.wantAttempts(2)
		p.wantExecuted("payout ann/1")
		g.wantRow("ann/1", "payout ann/1;")
	})
}
