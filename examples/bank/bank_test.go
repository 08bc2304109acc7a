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
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// bank runs both groups and a notifier on a simulated network in fake time.
type bank struct {
	accounts, ledger *understudytest.Cluster
	notices          *bytes.Buffer // what the notifier has delivered
	client           bankpb.AccountsClient
	resent           uint64 // the number of postings that the ledger should have skipped
}

func newBank(t *testing.T) *bank {
	b := &bank{notices: new(bytes.Buffer)}
	notifier := startNotifier(t, b.notices)
	stock := understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous))

	b.accounts = understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
		a := NewAccounts(p.Dial("ledger"), notifier)
		return understudytest.Release{Register: a.Register, Tables: a.Tables(), Options: AccountKeys}
	}).Start(t, 3, understudytest.Name("accounts"), stock)

	b.ledger = understudytest.Calling(func(p *understudytest.Process) understudytest.Release {
		l := NewLedger(p.Dial("accounts"))
		return understudytest.Release{Register: l.Register, Tables: l.Tables()}
	}).Start(t, 3, understudytest.Name("ledger"), understudytest.Beside(b.accounts))

	// The client enters at a backup, so that its connection survives the primary.
	backup := (b.accounts.Primary() + 1) % 3
	b.client = bankpb.NewAccountsClient(b.accounts.DialStock("client", []int{backup}))
	return b
}

// startNotifier starts a notifier that writes to out, and returns a connection to it.
func startNotifier(t *testing.T, out *bytes.Buffer) *grpc.ClientConn {
	net := simnet.New()
	lis, err := net.Listen("notifier")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	bankpb.RegisterNotifierServer(server, NewNotifier(out))
	go func() { _ = server.Serve(lis) }()
	t.Cleanup(server.Stop)
	notifier, err := grpc.NewClient("passthrough:///"+lis.Addr().String(),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(net.Dialer("accounts")))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = notifier.Close() })
	return notifier
}

func (b *bank) transfer(t *testing.T, amount int64, memo string) (*bankpb.Posting, error) {
	return b.client.Transfer(t.Context(), &bankpb.TransferRequest{From: "ada", To: "ben", Amount: amount, Memo: memo})
}

// awaitCallbacks waits until the ledger has delivered its outbox, and the accounts their notices.
func (b *bank) awaitCallbacks(t *testing.T) {
	t.Helper()
	deadline := time.Now().Add(time.Minute)
	isDelivering := func() bool {
		return b.ledger.Replica(b.ledger.Primary()).Status().Outbox.Calls > 0 ||
			b.accounts.Replica(b.accounts.Primary()).Status().Timers.Pending > 0
	}
	for isDelivering() {
		if time.Now().After(deadline) {
			t.Fatal("the ledger's outbox or a notice is stuck")
		}
		time.Sleep(time.Millisecond)
	}
}

// expectPayments checks that ada has made exactly these payments to ben, according to the ledger,
// the notifier and the given accounts replicas. It returns their descriptions.
func (b *bank) expectPayments(t *testing.T, amount int64, memos []string, live ...int) []string {
	t.Helper()
	b.awaitCallbacks(t)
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
		if ada := GetAccount(ctx, "ada"); ada.Settled != uint64(len(memos)) || ada.UnsettledAmount != 0 {
			t.Errorf("replica %d: %d of %d postings are settled, and an amount of %d is not",
				i, ada.Settled, len(memos), ada.UnsettledAmount)
		}
	}
	notices := strings.Split(strings.TrimSpace(b.notices.String()), "\n")
	slices.Sort(notices) // tasks have no order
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
		if payer, _ := PayerTable.Get(ctx, "ada"); payer.Duplicates != b.resent || !slices.Equal(posted, notices) {
			t.Errorf("ledger replica %d has %q and %d duplicates, want %q and %d",
				i, posted, payer.Duplicates, notices, b.resent)
		}
	}
	return notices
}

// One machine can run both primaries. A stock client cannot witness a failure, and each group's
// only other client has failed too, so the backups must not wait for any client.
func TestBothPrimariesFailTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBank(t)
		if _, err := b.transfer(t, 5, "before"); err != nil {
			t.Fatal(err)
		}
		b.awaitCallbacks(t)

		// KillPrimaries returns after it has cleaned up, which takes longer than the failovers.
		survivor := b.accounts.Replica((b.accounts.Primary() + 1) % 3)
		began := time.Now()
		cleanedUp := make(chan []int)
		go func() { cleanedUp <- understudytest.KillPrimaries(b.accounts, b.ledger) }()
		synctest.Wait()

		if _, err := b.transfer(t, 5, "after"); err != nil {
			t.Error(err)
		}
		isSettled := func() bool { return GetAccount(survivor.ReadContext(t.Context()), "ada").Settled == 2 }
		for !isSettled() && time.Since(began) < time.Minute {
			time.Sleep(time.Millisecond)
		}

		took := time.Since(began)
		t.Logf("the failovers, a transfer and its callback took %v", took)
		if took >= 100*time.Millisecond {
			t.Error("want less than 100 ms")
		}

		killed := <-cleanedUp
		b.accounts.Start(killed[0])
		b.ledger.Start(killed[1])
		b.accounts.AwaitInSync(3)
		b.ledger.AwaitInSync(3)
		b.expectPayments(t, 5, []string{"before", "after"}, 0, 1, 2)
	})
}

// Transfers succeed while the ledger's replies do not arrive. The outcome of Post is then unknown,
// so the next transfer resends the posting, and the ledger skips it. A transfer with insufficient
// funds has no effect.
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
				f(simnet.Link{From: fmt.Sprint("ledger-replica", i/3), To: fmt.Sprint("replica", i%3)})
			}
		}
		forEachLink(b.ledger.Network().Partition)
		pay("meanwhile")
		b.accounts.AwaitExecuted()
		ctx := b.accounts.Replica(b.accounts.Primary()).ReadContext(t.Context())
		if unposted := GetAccount(ctx, "ada").Unposted; len(unposted) != 1 {
			t.Fatalf("during the partition, ada's unacknowledged postings are %v, want one", unposted)
		}

		forEachLink(b.ledger.Network().Heal)
		time.Sleep(2 * time.Second)
		pay("after")
		b.resent = 1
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
		ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs("idempotency-key", id))
		if _, err := n.Notify(ctx, &bankpb.Notice{Text: id}); err != nil {
			t.Fatal(err)
		}
	}
	if got := delivered.String(); got != "1\n2\n" {
		t.Errorf("delivered %q, want 1 and 2", got)
	}
}
