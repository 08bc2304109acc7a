package tasks

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// ledgerQuota lets a few hundred calls make a group forget its other keys.
const ledgerQuota = 128 << 10

// A ledger is a group that receives the calls of tasks.
type ledger struct {
	*group
	charge *text // appends to the row "ann"
	bursts int
}

func startLedger(t *testing.T, opts ...replica.Option) *ledger {
	opts = append(opts, replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous),
		replica.WithStateQuota(ledgerQuota))
	l := &ledger{group: start(t, nil, understudytest.Name("ledger"), understudytest.ReplicaOptions(opts...))}
	l.charge = l.request("ann", func(ctx context.Context) (string, error) {
		put(ctx, "ann", get(ctx, "ann")+"charged;")
		return "receipt", nil
	})
	return l
}

func withKey(ctx context.Context, key string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, wire.IdempotencyKey, key)
}

func withOnlyKey(ctx context.Context, key string) context.Context {
	return metadata.NewOutgoingContext(ctx, metadata.Pairs(wire.IdempotencyKey, key))
}

func (l *ledger) state() replica.StateStatus { return l.Replica(l.Primary()).Status().State }

// forgetKeys sends a burst of calls, and waits until the ledger has forgotten the first of them.
func (l *ledger) forgetKeys() {
	l.t.Helper()
	l.bursts++
	request := l.request("bob", func(context.Context) (string, error) { return "", nil })
	send := func(i int) (isReplayed bool) {
		var trailer metadata.MD
		ctx := withKey(l.t.Context(), fmt.Sprint(l.bursts, "/", i))
		l.must(l.conn.Invoke(ctx, keyed, request, new(text), grpc.Trailer(&trailer)))
		return len(trailer["idempotent-replayed"]) > 0
	}

	for i := range 500 {
		send(i)
	}
	time.Sleep(130 * time.Second)
	if send(0) {
		l.t.Fatal("the ledger has forgotten no key")
	}
}

// wantChargedOnce runs a task whose first answer is lost. Its later attempts reach the ledger only
// after the ledger has forgotten other keys, and meanwhile has returned.
func (l *ledger) wantChargedOnce(
	conn *grpc.ClientConn, addKey func(context.Context, string) context.Context, meanwhile func(),
) {
	l.t.Helper()
	var isCut atomic.Bool
	var hasLostAnswer atomic.Bool
	run := func(ctx context.Context, key string, _ *text) (*text, error) {
		if isCut.Load() {
			return nil, errors.New("the ledger is unreachable")
		}

		reply := new(text)
		err := conn.Invoke(addKey(ctx, key), keyed, l.charge, reply, grpc.WaitForReady(true))
		if !hasLostAnswer.Swap(true) {
			isCut.Store(true)
			return nil, errors.New("the answer was lost")
		}
		return reply, err
	}
	sender := new(service)
	orders := &group{service: sender, t: l.t, Cluster: sender.release(payout.Handle(run, record)).Start(l.t, 1)}
	orders.conn = orders.Dial("client")

	orders.must(orders.startTask(payout, "ann/1"))
	time.Sleep(time.Second)
	l.wantRow("ann", "charged;")
	l.forgetKeys()
	meanwhile()

	isCut.Store(false)
	orders.wantOperated(1, retryPending, "", "ann")
	time.Sleep(5 * time.Second)
	orders.wantRow("ann/1", "receipt;")
	l.wantRow("ann", "charged;")
}

func TestBusyGroupKeepsTheKeyOfATask(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]func(*testing.T){
		"a stock client": func(t *testing.T) {
			l := startLedger(t)
			l.wantChargedOnce(l.DialStock("sender", []int{0, 1, 2}), withKey, func() {})
		},
		"run replaces its metadata": func(t *testing.T) {
			l := startLedger(t)
			l.wantChargedOnce(l.Dial("sender"), withOnlyKey, func() {})
		},
		"run replaces the metadata of a stock client": func(t *testing.T) {
			l := startLedger(t)
			l.wantChargedOnce(l.DialStock("sender", []int{0, 1, 2}), withOnlyKey, func() {})
		},
		"likewise, at an ordinary handler": func(t *testing.T) {
			l := startLedger(t, replica.WithOrdinaryHandlers())
			l.wantChargedOnce(l.DialStock("sender", []int{0, 1, 2}), withOnlyKey, func() {})
		},
		"every replica joins again": func(t *testing.T) {
			l := startLedger(t)
			l.wantChargedOnce(l.Dial("sender"), withKey, func() {
				for i := range 3 {
					l.Kill(i)
					l.LoseDisk(i)
					l.Primary()
					l.Start(i)
					wantEqualReplicas(t, l.Cluster)
				}
			})
		},
		"a passive backup takes over": func(t *testing.T) {
			l := startLedger(t, replica.WithPassive(replica.Cold))
			l.wantChargedOnce(l.Dial("sender"), withKey, func() { l.Kill(l.Primary()) })
		},
		"the slot moves": func(t *testing.T) {
			l := startLedger(t)
			l.wantChargedOnce(l.Dial("sender"), withKey, func() {
				target := l.AddShard("second", 1)
				l.InitShards()
				target.TakeKeys(understudy.Key("ann"))
				if s := target.Replica(0).Status().State; s.TaskKeyBytes == 0 {
					t.Errorf("the target has %+v, want a task's key", s)
				}
			})
		},
	} {
		t.Run(name, func(t *testing.T) { inBubble(t, test) })
	}
}

func TestActivationProtectsTheTasksOfConnectedClients(t *testing.T) {
	for _, replicas := range []int{3, 1} {
		synctest.Test(t, func(t *testing.T) {
			useBuild(t, 2)
			l := startLedger(t)
			useBuild(t, 3)
			l.must(l.Deploy(l.release()))
			if replicas == 1 {
				l.SetMinInSync(1)
				primary := l.Primary()
				l.Stop((primary + 1) % 3)
				l.Stop((primary + 2) % 3)
				time.Sleep(10 * time.Second)
			}

			// Before the activation, the mark has no effect.
			conn := l.Dial("sender")
			request := l.request("bob", func(context.Context) (string, error) { return "", nil })
			for i, c := range []*grpc.ClientConn{conn, l.DialStock("stock", []int{l.Primary()})} {
				l.must(c.Invoke(withKey(wire.MarkTask(t.Context()), fmt.Sprint(i)), keyed, request, new(text)))
			}
			if s := l.state(); s.TaskKeyBytes != 0 {
				t.Errorf("under protocol 2, the state is %+v", s)
			}

			l.must(l.finalize(3))
			time.Sleep(time.Second)
			l.wantChargedOnce(conn, withKey, func() {})
		})
	}
}

func TestFullTableRefusesOnlyTheNewCallsOfTasks(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		l := startLedger(t)
		request := l.request("bob", func(context.Context) (string, error) { return strings.Repeat("x", 1000), nil })
		call := func(ctx context.Context, key int) error {
			return l.conn.Invoke(withKey(ctx, fmt.Sprint(key)), keyed, request, new(text))
		}

		ofTask := wire.MarkTask(t.Context())
		key := 0
		for ; status.Code(call(ofTask, key)) == codes.OK; key++ {
			if l.state().TaskKeyBytes > ledgerQuota/4+2000 {
				t.Fatalf("the state is %+v, and no call was refused", l.state())
			}
		}
		if s := l.state(); s.TaskKeyPercent < 100 {
			t.Errorf("a call was refused at %+v", s)
		}

		time.Sleep(3 * time.Minute)
		l.wantCode(call(ofTask, key), codes.ResourceExhausted)
		l.must(call(ofTask, 0))
		l.must(call(t.Context(), key))
	})
}

func TestKeysOfABurstLeaveTheQuotaWithinFiveMinutes(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct{ quota, reply, above int }{
		"small replies": {256 << 10, 10, 160 << 10},
		"large replies": {1 << 30, 20_000, 70 << 20},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				g := start(t, nil, understudytest.ReplicaOptions(replica.WithPrincipal(replica.Anonymous),
					replica.WithStateQuota(tt.quota)))
				primary := func() replica.Status { return g.Replica(g.Primary()).Status() }
				reply := strings.Repeat("x", tt.reply)
				request := g.request("bob", func(context.Context) (string, error) { return reply, nil })
				for i := 0; i%50 > 0 || primary().State.KeyBytes < tt.above; i++ {
					g.must(g.conn.Invoke(withKey(t.Context(), fmt.Sprint(i)), keyed, request, new(text)))
				}

				// The next primary continues the expiry.
				g.Kill(g.Primary())
				time.Sleep(5 * time.Minute)
				if s := primary().State; s.KeyBytes > min(tt.quota/4, 64<<20) || s.KeyBytes == 0 {
					t.Errorf("the state is %+v", s)
				}

				before := primary().Executed
				time.Sleep(time.Minute)
				if s := primary(); s.Executed != before || s.Mismatches > 0 {
					t.Errorf("a quiet group has logged %d entries, with %d mismatches", s.Executed-before, s.Mismatches)
				}
			})
		})
	}
}
