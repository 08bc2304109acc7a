package main

import (
	"fmt"
	"os"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/examples/internal/demo/demotest"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The test binary is also the program that runs as a child.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && slices.Contains([]string{"replica", ledgers, "client"}, os.Args[1]) {
		os.Exit(dispatch(os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
	}
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/understudy-rpc/understudy/internal/testutil/process.startAll"))
}

// The whole, with real processes: the primaries of both groups are killed and come back, and
// nothing is amiss.
func TestPlay(t *testing.T) {
	play, stop, err := newPlay(runConfig{callers: 4,
		Config: demo.Config{Duration: time.Minute, KillEvery: 1700 * time.Millisecond, Replicas: 3}})
	if err != nil {
		t.Fatal(err)
	}
	defer stop()
	demotest.Survives(t, play)
}

// bank is both groups and a notifier, in fake time.
type bank struct {
	accounts, ledger *understudytest.Cluster
	notifier         *notifier
	client           bankpb.AccountsClient
}

func newBank(t *testing.T) *bank {
	b := &bank{notifier: newNotifier()}
	b.ledger = understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
		l := newLedger()
		bankpb.RegisterLedgerServer(s, l)
		return l
	})
	net := simnet.New()
	lis, err := net.Listen("notifier")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	bankpb.RegisterNotifierServer(server, b.notifier)
	go func() { _ = server.Serve(lis) }()
	t.Cleanup(server.Stop)
	hosts := 0
	b.accounts = understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
		host := fmt.Sprint("accounts", hosts)
		hosts++
		notifier, err := grpc.NewClient("passthrough:///"+lis.Addr().String(), append(interceptor.ExternalDialOptions(),
			grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(net.Dialer(host)))...)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = notifier.Close() })
		a := newAccounts(b.ledger.Dial(host), notifier)
		bankpb.RegisterAccountsServer(s, a)
		return a
	})
	b.client = bankpb.NewAccountsClient(b.accounts.Dial("client"))
	return b
}

func (b *bank) transfers(t *testing.T, amount int64, memo string) (*bankpb.Posting, error) {
	return b.client.Transfer(t.Context(), &bankpb.TransferRequest{From: "ada", To: "ben", Amount: amount, Memo: memo})
}

// agree compares the books of all, but of accounts' replicas that don't live.
func (b *bank) agree(t *testing.T, callers told, live ...int) {
	t.Helper()
	b.accounts.AwaitExecuted()
	b.ledger.AwaitExecuted()
	states := map[string]state{}
	for _, i := range live {
		states[fmt.Sprint("a", i)] = state{Balances: b.accounts.State(i).(*accounts).balances()}
	}
	for i := range 3 {
		states[fmt.Sprint("l", i)] = state{Written: b.ledger.State(i).(*ledger).all()}
	}
	if v := b.notifier.audit(callers, states, ""); v.Lost+v.Duplicated > 0 {
		t.Errorf("%+v", v)
	}
}

// When the ledger is away, transfers go on, and it has them when it is back. Who can't pay moves
// nothing.
func TestLedgerCatchesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBank(t)
		var callers told
		pays := func(memo string) {
			t.Helper()
			p, err := b.transfers(t, 1000, memo)
			if err != nil {
				t.Fatal(err)
			}
			callers.Transfers = append(callers.Transfers, p)
		}
		pays("before")
		if _, err := b.transfers(t, opening, "too much"); status.Code(err) != codes.FailedPrecondition {
			t.Errorf("ada pays more than she has: %v", err)
		}
		cut := func(f func(simnet.Link)) {
			for i := range 9 {
				mine, its := fmt.Sprint("accounts", i/3), fmt.Sprint("replica", i%3)
				f(simnet.Link{From: mine, To: its})
				f(simnet.Link{From: its, To: mine})
			}
		}
		cut(b.ledger.Network().Partition)
		pays("meanwhile")
		cut(b.ledger.Network().Heal)
		time.Sleep(2 * time.Second)
		pays("after")
		b.agree(t, callers, 0, 1, 2)
	})
}

// A standing order goes on when the primary dies, and ends.
func TestStandingOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBank(t)
		rent := &bankpb.StandingOrder{Times: 3, Every: durationpb.New(time.Minute),
			Transfer: &bankpb.TransferRequest{From: "ada", To: "ben", Amount: 500, Memo: "rent"}}
		if _, err := b.client.Order(t.Context(), rent); err != nil {
			t.Fatal(err)
		}
		if _, err := b.client.Order(t.Context(), rent); status.Code(err) != codes.AlreadyExists {
			t.Errorf("the same order again: %v", err)
		}
		nothing := &bankpb.StandingOrder{Times: 3, Every: durationpb.New(time.Minute)}
		if _, err := b.client.Order(t.Context(), nothing); status.Code(err) != codes.InvalidArgument {
			t.Errorf("an order without a transfer: %v", err)
		}
		time.Sleep(90 * time.Second)
		b.accounts.Kill(0)
		time.Sleep(100 * time.Second)
		if left, err := b.client.Orders(t.Context(), new(emptypb.Empty)); err != nil || len(left.GetOrders()) > 0 {
			t.Errorf("%v goes on, %v", left, err)
		}
		b.agree(t, told{Payments: []string{"rent #3", "rent #2", "rent #1"}}, 1, 2)
	})
}

// known is all that the audit compares.
type known struct {
	told             told
	accounts, ledger state
	notifier         *notifier
}

// The audit finds money that is gone, and whatever else is amiss.
func TestAudit(t *testing.T) {
	t.Parallel()
	type found struct{ lost, duplicated int }
	for claim, c := range map[string]struct {
		spoil func(*known)
		want  found
	}{
		"all is well": {func(*known) {}, found{}},
		// The sum is wrong then, and an account.
		"money is gone": {func(k *known) { k.accounts.Balances["ada"]-- }, found{lost: 2}},
		"money is in another account": {func(k *known) {
			k.accounts.Balances["ada"]--
			k.accounts.Balances["ben"]++
		}, found{lost: 1}},
		"a caller was told something else": {func(k *known) { k.told.Transfers[0].Memo = "tea" }, found{lost: 1}},
		"an order wasn't paid":             {func(k *known) { k.told.Payments = []string{"rent #1"} }, found{lost: 1}},
		// The second one's reply and notice are of something else then.
		"a transfer was made twice": {func(k *known) {
			k.ledger.Written.Postings[1].Memo = k.ledger.Written.Postings[0].Memo
		}, found{lost: 2, duplicated: 2}},
		"a posting came again": {func(k *known) { k.ledger.Written.Again++ }, found{duplicated: 1}},
		"nobody was told":      {func(k *known) { delete(k.notifier.told, "id1") }, found{lost: 1}},
		"somebody was told by two ids": {func(k *known) {
			k.notifier.told["id7"] = k.notifier.told["id1"]
		}, found{duplicated: 1}},
	} {
		t.Run(claim, func(t *testing.T) {
			t.Parallel()
			k := agreed(t)
			c.spoil(k)
			v := k.notifier.audit(k.told, map[string]state{"a": k.accounts, "d": k.ledger}, "a")
			if got := (found{v.Lost, v.Duplicated}); got != c.want {
				t.Errorf("found %+v, want %+v: %q", got, c.want, v.Findings)
			}
		})
	}
}

// agreed is what is known after three transfers.
func agreed(t *testing.T) *known {
	n, a, l := newNotifier(), newAccounts(nil, nil), newLedger()
	var callers told
	for i := range 3 {
		p, unposted, err := a.move(time.Unix(int64(i), 0), &bankpb.TransferRequest{
			From: owners[i], To: owners[i+1], Amount: 5, Memo: fmt.Sprint("invoice ", i)})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := l.Post(t.Context(), &bankpb.PostRequest{Postings: unposted}); err != nil {
			t.Fatal(err)
		}
		a.posted()
		n.told[fmt.Sprint("id", i)] = describe(p)
		callers.Transfers = append(callers.Transfers, proto.CloneOf(p))
	}
	return &known{told: callers, accounts: state{Balances: a.balances()}, ledger: state{Written: l.all()}, notifier: n}
}
