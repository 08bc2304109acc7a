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

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
	"github.com/understudy-rpc/understudy/examples/internal/demo/demotest"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The demo re-executes the test binary to start its child processes.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && slices.Contains([]string{"replica", ledgerCommand, "client"}, os.Args[1]) {
		os.Exit(dispatch(os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
	}
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/understudy-rpc/understudy/internal/testutil/process.startAll"))
}

// Runs the demo with real processes, killing and restarting the primaries of both groups.
func TestDemoSurvivesFailover(t *testing.T) {
	runner, stop, err := newDemo(runConfig{callers: 4,
		Config: demo.Config{Duration: time.Minute, KillEvery: 1700 * time.Millisecond, Replicas: 3,
			Level: understudy.Stable}})
	if err != nil {
		t.Fatal(err)
	}
	defer stop()
	demotest.CheckFailover(t, runner)
}

// bank runs both groups and a notifier on a simulated network in fake time.
type bank struct {
	accounts, ledger *understudytest.Cluster
	notifier         *notifier
	client           bankpb.AccountsClient
}

func newBank(t *testing.T) *bank {
	b := &bank{notifier: newNotifier()}
	b.ledger = understudytest.New(t, 3, func(s grpc.ServiceRegistrar) replica.Snapshotter {
		bankpb.RegisterLedgerServer(s, ledger{})
		return nil
	}, understudytest.Tables(postingTable, payerTable))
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
		a.register(s)
		return nil
	}, understudytest.Tables(accountTable, orderTable), understudytest.ReplicaOptions(accountKeys...))
	b.client = bankpb.NewAccountsClient(b.accounts.Dial("client"))
	return b
}

func (b *bank) transfer(t *testing.T, amount int64, memo string) (*bankpb.Posting, error) {
	return b.client.Transfer(t.Context(), &bankpb.TransferRequest{From: "ada", To: "ben", Amount: amount, Memo: memo})
}

// audit checks the receipts against the ledger, the notifier and the given accounts replicas.
func (b *bank) audit(t *testing.T, callers receipts, live ...int) {
	t.Helper()
	b.accounts.AwaitExecuted()
	b.ledger.AwaitExecuted()
	states := map[string]state{}
	for _, i := range live {
		states[fmt.Sprint("a", i)] = dumpAccounts(b.accounts.Replica(i).ReadContext(t.Context()))
	}
	for i := range 3 {
		states[fmt.Sprint("l", i)] = dumpLedger(b.ledger.Replica(i).ReadContext(t.Context()))
	}
	if v := b.notifier.audit(callers, states, ""); v.Lost+v.Duplicated > 0 {
		t.Errorf("audit found lost or duplicated transfers: %+v", v)
	}
}

// Transfers succeed while the ledger is unreachable and are posted after it returns. A transfer
// with insufficient funds has no effect.
func TestLedgerCatchesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBank(t)
		var callers receipts
		pay := func(memo string) {
			t.Helper()
			p, err := b.transfer(t, 1000, memo)
			if err != nil {
				t.Fatal(err)
			}
			callers.Transfers = append(callers.Transfers, p)
		}
		pay("before")
		if _, err := b.transfer(t, openingBalance, "too much"); status.Code(err) != codes.FailedPrecondition {
			t.Errorf("overdraft: got %v, want FailedPrecondition", err)
		}
		forEachLink := func(f func(simnet.Link)) {
			for i := range 9 {
				caller := fmt.Sprint("accounts", i/3)
				callee := fmt.Sprint("replica", i%3)
				f(simnet.Link{From: caller, To: callee})
				f(simnet.Link{From: callee, To: caller})
			}
		}
		forEachLink(b.ledger.Network().Partition)
		pay("meanwhile")
		forEachLink(b.ledger.Network().Heal)
		time.Sleep(2 * time.Second)
		pay("after")
		b.audit(t, callers, 0, 1, 2)
	})
}

// A standing order makes all its payments across a failover and is then removed.
func TestStandingOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBank(t)
		rent := &bankpb.StandingOrder{Times: 3, Every: durationpb.New(time.Minute),
			Transfer: &bankpb.TransferRequest{From: "ada", To: "ben", Amount: 500, Memo: "rent"}}
		if _, err := b.client.Order(t.Context(), rent); err != nil {
			t.Fatal(err)
		}
		if _, err := b.client.Order(t.Context(), rent); status.Code(err) != codes.AlreadyExists {
			t.Errorf("duplicate order: got %v, want AlreadyExists", err)
		}
		nothing := &bankpb.StandingOrder{Times: 3, Every: durationpb.New(time.Minute)}
		if _, err := b.client.Order(t.Context(), nothing); status.Code(err) != codes.InvalidArgument {
			t.Errorf("order without a transfer: got %v, want InvalidArgument", err)
		}
		time.Sleep(90 * time.Second)
		b.accounts.Kill(0)
		time.Sleep(100 * time.Second)
		if left, err := b.client.Orders(t.Context(), new(emptypb.Empty)); err != nil || len(left.GetOrders()) > 0 {
			t.Errorf("Orders() = %v, %v; want no orders", left, err)
		}
		b.audit(t, receipts{Payments: []string{"rent #3", "rent #2", "rent #1"}}, 1, 2)
	})
}

type auditInput struct {
	receipts         receipts
	accounts, ledger state
	notifier         *notifier
}

func TestAuditDetectsInconsistencies(t *testing.T) {
	t.Parallel()
	type found struct{ lost, duplicated int }
	for name, c := range map[string]struct {
		corrupt func(*auditInput)
		want    found
	}{
		"consistent": {func(*auditInput) {}, found{}},
		// Both the total and one balance are wrong.
		"money is gone": {func(k *auditInput) { k.accounts.Balances["ada"]-- }, found{lost: 2}},
		"money is in another account": {func(k *auditInput) {
			k.accounts.Balances["ada"]--
			k.accounts.Balances["ben"]++
		}, found{lost: 1}},
		"receipt differs from posting": {func(k *auditInput) { k.receipts.Transfers[0].Memo = "tea" }, found{lost: 1}},
		"unpaid standing order": {func(k *auditInput) {
			k.receipts.Payments = []string{"rent #1"}
		}, found{lost: 1}},
		// The second receipt and notification then no longer match the ledger either.
		"a transfer was made twice": {func(k *auditInput) {
			k.ledger.Ledger.Postings[1].Memo = k.ledger.Ledger.Postings[0].Memo
		}, found{lost: 2, duplicated: 2}},
		"duplicate posting":    {func(k *auditInput) { k.ledger.Ledger.Duplicates++ }, found{duplicated: 1}},
		"missing notification": {func(k *auditInput) { delete(k.notifier.notices, "id1") }, found{lost: 1}},
		"notification with two call IDs": {func(k *auditInput) {
			k.notifier.notices["id7"] = k.notifier.notices["id1"]
		}, found{duplicated: 1}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			k := consistentInput(t)
			c.corrupt(k)
			v := k.notifier.audit(k.receipts, map[string]state{"a": k.accounts, "d": k.ledger}, "a")
			if got := (found{v.Lost, v.Duplicated}); got != c.want {
				t.Errorf("got %+v, want %+v: %q", got, c.want, v.Findings)
			}
		})
	}
}

// consistentInput returns the audit input after three successful transfers.
func consistentInput(t *testing.T) *auditInput {
	n := newNotifier()
	ctx := understudytest.Context(t, accountTable, postingTable, payerTable)
	var callers receipts
	for i := range 3 {
		p, payer, err := move(ctx, &bankpb.TransferRequest{
			From: owners[i], To: owners[i+1], Amount: 5, Memo: fmt.Sprint("invoice ", i)})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := (ledger{}).Post(ctx, &bankpb.PostRequest{Postings: payer.Unposted}); err != nil {
			t.Fatal(err)
		}
		n.notices[fmt.Sprint("id", i)] = describe(p)
		callers.Transfers = append(callers.Transfers, proto.CloneOf(p))
	}
	return &auditInput{receipts: callers, accounts: dumpAccounts(ctx), ledger: dumpLedger(ctx), notifier: n}
}
