package bank

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// bank runs both groups and a notifier on a simulated network in fake time.
type bank struct {
	accounts, ledger *understudytest.Cluster
	notices          *bytes.Buffer // what the notifier has delivered
	client           bankpb.AccountsClient
}

func newBank(t *testing.T) *bank {
	b := &bank{notices: new(bytes.Buffer)}
	b.ledger = understudytest.New(t, 3, func(s grpc.ServiceRegistrar) {
		bankpb.RegisterLedgerServer(s, Ledger{})
	}, understudytest.Tables(PostingTable, PayerTable))
	net := simnet.New()
	lis, err := net.Listen("notifier")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	bankpb.RegisterNotifierServer(server, NewNotifier(b.notices))
	go func() { _ = server.Serve(lis) }()
	t.Cleanup(server.Stop)
	notifier, err := grpc.NewClient("passthrough:///"+lis.Addr().String(), append(interceptor.ExternalDialOptions(),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(net.Dialer("accounts")))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = notifier.Close() })
	accounts := NewAccounts(b.ledger.Dial("accounts"), notifier)
	b.accounts = understudytest.New(t, 3, accounts.Register,
		understudytest.Tables(accounts.Tables()...), understudytest.ReplicaOptions(AccountKeys...))
	b.client = bankpb.NewAccountsClient(b.accounts.Dial("client"))
	return b
}

func (b *bank) transfer(t *testing.T, amount int64, memo string) (*bankpb.Posting, error) {
	return b.client.Transfer(t.Context(), &bankpb.TransferRequest{From: "ada", To: "ben", Amount: amount, Memo: memo})
}

// expectPayments checks that ada has made exactly these payments to ben, according to the ledger,
// the notifier and the given accounts replicas. It returns their descriptions.
func (b *bank) expectPayments(t *testing.T, amount int64, memos []string, live ...int) []string {
	t.Helper()
	b.accounts.AwaitExecuted()
	b.ledger.AwaitExecuted()
	paid := amount * int64(len(memos))
	changes := map[string]int64{"ada": -paid, "ben": paid}
	for _, i := range live {
		ctx := b.accounts.Replica(i).ReadContext(t.Context())
		for _, owner := range Owners {
			if got, want := GetAccount(ctx, owner).Balance, OpeningBalance+changes[owner]; got != want {
				t.Errorf("replica %d: %s has %d, want %d", i, owner, got, want)
			}
		}
	}
	notices := strings.Split(strings.TrimSpace(b.notices.String()), "\n")
	if len(notices) != len(memos) {
		t.Fatalf("notices = %q, want one for each of %q", notices, memos)
	}
	for i, memo := range memos {
		suffix := fmt.Sprintf("ada pays ben %d for %s", amount, memo)
		if !strings.HasPrefix(notices[i], fmt.Sprint(i+1, ", ")) || !strings.HasSuffix(notices[i], suffix) {
			t.Errorf("got %q, want posting %d: %s", notices[i], i+1, suffix)
		}
	}
	for i := range 3 {
		ctx := b.ledger.Replica(i).ReadContext(t.Context())
		var posted []string
		for _, p := range PostingTable.Scan(ctx, "") {
			posted = append(posted, Describe(p))
		}
		if payer, _ := PayerTable.Get(ctx, "ada"); payer.Duplicates > 0 || !slices.Equal(posted, notices) {
			t.Errorf("ledger replica %d has %q and %d duplicates, want %q", i, posted, payer.Duplicates, notices)
		}
	}
	return notices
}

// Transfers succeed while the ledger is unreachable and are posted after it returns. A transfer
// with insufficient funds has no effect.
func TestLedgerCatchesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBank(t)
		var receipts []string
		pay := func(memo string) {
			t.Helper()
			p, err := b.transfer(t, 1000, memo)
			if err != nil {
				t.Fatal(err)
			}
			receipts = append(receipts, Describe(p))
		}
		pay("before")
		if _, err := b.transfer(t, OpeningBalance, "too much"); status.Code(err) != codes.FailedPrecondition {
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
		posted := b.expectPayments(t, 1000, []string{"before", "meanwhile", "after"}, 0, 1, 2)
		if !slices.Equal(posted, receipts) {
			t.Errorf("the ledger has %q, want the receipts %q", posted, receipts)
		}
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
		b.expectPayments(t, 500, []string{"rent #3", "rent #2", "rent #1"}, 1, 2)
	})
}

func TestNotifierDeliversEachCallOnce(t *testing.T) {
	var delivered strings.Builder
	n := NewNotifier(&delivered)
	for _, id := range []string{"1", "2", "1"} {
		ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs("understudy-call-id", id))
		if _, err := n.Notify(ctx, &bankpb.Notice{Text: id}); err != nil {
			t.Fatal(err)
		}
	}
	if got := delivered.String(); got != "1\n2\n" {
		t.Errorf("delivered %q, want 1 and 2", got)
	}
}
