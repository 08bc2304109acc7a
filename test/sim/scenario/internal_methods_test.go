package scenario

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

const (
	tellerPay     = "/test.Teller/Pay"
	tellerCredit  = "/test.Teller/Credit"
	tellerBalance = "/test.Teller/Balance"
)

// teller is a service whose keyless method Pay credits an account through an internal method.
type teller struct{ bank *grpc.ClientConn }

var (
	tellerRows = understudy.NewTable[*wrapperspb.Int64Value]("balances")
	tellerDesc = testservice.Describe("test.Teller",
		testservice.Unary("Pay", (*teller).pay),
		testservice.Unary("Credit", (*teller).credit).Internal(),
		testservice.Unary("Balance", (*teller).balance).ReadOnly())
)

func (s *teller) pay(ctx context.Context, account *wrapperspb.StringValue) (*emptypb.Empty, error) {
	return new(emptypb.Empty), s.bank.Invoke(ctx, tellerCredit, account, new(emptypb.Empty))
}

func (s *teller) credit(ctx context.Context, account *wrapperspb.StringValue) (*emptypb.Empty, error) {
	balance, _ := s.balance(ctx, account)
	balance.Value++
	tellerRows.Put(ctx, understudy.Key(account.Value), balance)
	return new(emptypb.Empty), nil
}

func (*teller) balance(ctx context.Context, account *wrapperspb.StringValue) (*wrapperspb.Int64Value, error) {
	balance, _ := tellerRows.Get(ctx, understudy.Key(account.Value))
	return balance, nil
}

func (s *teller) register(r grpc.ServiceRegistrar) replica.Snapshotter {
	r.RegisterService(&tellerDesc, s)
	return nil
}

func (s *teller) options(string) []replica.Option {
	return []replica.Option{replica.WithCallees(s.bank), replica.WithStockClients(),
		replica.WithPrincipal(replica.Anonymous),
		replica.WithKey(tellerCredit, "value"), replica.WithKey(tellerBalance, "value")}
}

// newTellers returns a cluster without replicas. Its handlers credit the accounts of bank, or their
// own if that is nil.
func newTellers(t *testing.T, bank *understudytest.Cluster, opts ...understudytest.Option) *understudytest.Cluster {
	s := new(teller)
	opts = append(opts, understudytest.Tables(tellerRows), understudytest.EachReplica(s.options))
	c := understudytest.New(t, 0, s.register, opts...)
	if bank == nil {
		bank = c
	}
	s.bank = bank.Dial("handlers")
	return c
}

func payAccount(t *testing.T, conn *grpc.ClientConn, account string, opts ...grpc.CallOption) {
	t.Helper()
	if err := conn.Invoke(t.Context(), tellerPay, wrapperspb.String(account), new(emptypb.Empty), opts...); err != nil {
		t.Fatal(err)
	}
}

// wantCredits checks a balance after the outboxes have had time to deliver their calls.
func wantCredits(t *testing.T, conn *grpc.ClientConn, account string, want int64) {
	t.Helper()
	time.Sleep(5 * time.Second)
	got := new(wrapperspb.Int64Value)
	err := conn.Invoke(t.Context(), tellerBalance, wrapperspb.String(account), got)
	if err != nil || got.Value != want {
		t.Fatalf("the balance of %s is %d, %v; want %d", account, got.Value, err, want)
	}
}

func TestInternalMethodRejectsEveryClient(t *testing.T) {
	t.Parallel()
	for name, load := range map[string]fakeload.Func{"quiet": fakeload.Quiet, "multiplexed": fakeload.Busy} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var observed atomic.Pointer[metadata.MD]
				observe := func(
					ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
				) (any, error) {
					if md, _ := metadata.FromIncomingContext(ctx); info.FullMethod == tellerCredit {
						observed.CompareAndSwap(nil, &md)
					}
					return next(ctx, req)
				}
				c := newTellers(t, nil, understudytest.Load(load),
					understudytest.ServerOptions(grpc.ChainUnaryInterceptor(observe)))
				s1 := c.AddShard("s1", 2)
				s2 := c.AddShard("s2", 2)
				c.InitShards()
				s2.TakeKeys("ann")
				conn := c.Dial("client")
				for range 5 {
					payAccount(t, conn, "ann", transport.CallGroup("test.s1"))
					payAccount(t, conn, "ann", transport.CallGroup("test.s2"))
				}
				wantCredits(t, conn, "ann", 10)

				copied := t.Context()
				for key, values := range *observed.Load() {
					if strings.HasPrefix(key, "understudy-") && key != "understudy-bin" {
						copied = metadata.AppendToOutgoingContext(copied, key, values[0])
					}
				}
				for way, client := range map[string]*grpc.ClientConn{
					"library":                conn,
					"the handlers' host":     c.Dial("handlers"),
					"stock at replica 0":     s2.DialStock("stock0", []int{0}),
					"stock at replica 1":     s2.DialStock("stock1", []int{1}),
					"stock at another shard": s1.DialStock("stock2", []int{1}),
				} {
					for _, ctx := range []context.Context{t.Context(), copied} {
						err := client.Invoke(ctx, tellerCredit, wrapperspb.String("ann"), new(emptypb.Empty))
						if err == nil && !strings.HasPrefix(way, "stock") {
							err = transport.Flush(t.Context(), client)
						}
						if status.Code(err) != codes.PermissionDenied {
							t.Errorf("%s: got %v, want PermissionDenied", way, err)
						}
					}
				}

				other := newTellers(t, c, understudytest.Name("other"))
				other.Start(other.AddReplica())
				payAccount(t, other.Dial("client"), "ann")
				wantCredits(t, conn, "ann", 10)
				if outbox := other.Replica(0).Status().Outbox; outbox.Calls != 1 {
					t.Errorf("the outbox of another service is %+v, want the rejected call", outbox)
				}
			})
		})
	}
}

func TestInternalCallsSurviveFailoversRestartsAndMoves(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newTellers(t, nil)
		s1 := c.AddShard("s1", 3)
		s2 := c.AddShard("s2", 3)
		c.InitShards()
		s2.TakeKeys("ann")
		conn := c.Dial("client")
		paid := int64(0)
		pay := func() {
			payAccount(t, conn, "ann", transport.CallGroup("test.s1"))
			paid++
		}
		for _, shard := range []*understudytest.Cluster{s1, s2, s1, s1} { // a restarted sender has a new key
			pay()
			primary := shard.Primary()
			shard.Kill(primary)
			pay()
			wantCredits(t, conn, "ann", paid)
			shard.Start(primary)
			shard.AwaitInSync(3)
		}
		pay()
		s1.TakeKeys("ann")
		pay()
		wantCredits(t, conn, "ann", paid)
	})
}

func TestUnshardedServiceCallsItsInternalMethod(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newTellers(t, nil)
		c.Start(c.AddReplica())
		conn := c.Dial("client")
		payAccount(t, conn, "ann")
		wantCredits(t, conn, "ann", 1)
	})
}

// The process that has logged the call is gone, and the restored group has another ID.
func TestInternalCallInTheOutboxSurvivesARestore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var all []*fakedisk.Disk
		s := new(teller)
		options := func(host string) []replica.Option {
			opts := s.options(host)
			all = append(all, fakedisk.New(disks.Sync, 0))
			return append(opts, replica.WithJournal(all[len(all)-1].Open()))
		}
		c := understudytest.New(t, 0, s.register, understudytest.Tables(tellerRows),
			understudytest.EachReplica(options))
		s.bank = c.Dial("handlers")
		c.Start(c.AddReplica())
		conn := c.Dial("client")
		payAccount(t, conn, "ann")
		wantCredits(t, conn, "ann", 1)
		c.Network().Pause("handlers")
		payAccount(t, conn, "ann")
		wantCredits(t, conn, "ann", 1)
		c.Crash(0)
		all[0].Crash()
		c.Kill(0)
		c.Network().Resume("handlers")
		c.Store().Restore(nil)
		mustSucceed(t, c.RestoreJournal(0, all[0].Open())())
		conn = c.Dial("later")
		payAccount(t, conn, "ann")
		wantCredits(t, conn, "ann", 3)
		c.Kill(0)
		all[0].Crash() // the recovery has opened it again
		all[1].Crash()
	})
}
