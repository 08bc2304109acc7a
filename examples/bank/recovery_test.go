package bank

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/understudytest"
)

func (b *bank) mustTransfer(t *testing.T, memo string) {
	t.Helper()
	if _, err := b.transfer(t, 5, memo); err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Second)
}

func save(t *testing.T, c *understudytest.Cluster) []byte {
	t.Helper()
	snapshot, err := c.SaveSnapshot()
	if err != nil {
		t.Fatal(err)
	}
	return snapshot
}

// restore replaces a group with a snapshot, and connects a new client.
func (b *bank) restore(t *testing.T, c *understudytest.Cluster, snapshot []byte) {
	t.Helper()
	for i := range 3 {
		c.Kill(i)
	}
	if err := c.RestoreSnapshot(0, snapshot)(); err != nil {
		t.Fatal(err)
	}

	c.Start(1)
	c.Start(2)
	c.AwaitInSync(3)
	b.client = bankpb.NewAccountsClient(b.accounts.Dial("later client"))
}

func TestLastTransferIsPostedAfterAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBank(t)
		b.mustTransfer(t, "before")

		backups := []int{(b.ledger.Primary() + 1) % 3, (b.ledger.Primary() + 2) % 3}
		for _, i := range backups {
			b.ledger.Kill(i)
		}
		time.Sleep(2 * time.Second)
		b.mustTransfer(t, "last")

		for _, i := range backups {
			b.ledger.Start(i)
		}
		b.ledger.AwaitInSync(3)
		b.expectPayments(t, 5, []string{"before", "last"}, 0, 1, 2)
	})
}

// One transfer lies between the states of the two groups.
func TestTransferFailsIfARestoreHasSeparatedTheGroups(t *testing.T) {
	for _, older := range []string{"accounts", "ledger"} {
		t.Run(older, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := newBank(t)
				b.mustTransfer(t, "first")
				c := map[string]*understudytest.Cluster{"accounts": b.accounts, "ledger": b.ledger}[older]
				snapshot := save(t, c)
				b.mustTransfer(t, "between")

				b.restore(t, c, snapshot)
				time.Sleep(2 * time.Second)
				if _, err := b.transfer(t, 5, "new"); status.Code(err) != codes.FailedPrecondition {
					t.Errorf("got %v, want FailedPrecondition", err)
				}
			})
		})
	}
}

func TestRestoreRepeatsNoNoticeOfAStandingOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBank(t)
		_, err := b.client.Order(t.Context(), &bankpb.StandingOrder{Times: 3, Every: durationpb.New(2 * time.Second),
			Transfer: &bankpb.TransferRequest{From: "ada", To: "ben", Amount: 100, Memo: "rent"}})
		if err != nil {
			t.Fatal(err)
		}
		snapshot := save(t, b.accounts)
		time.Sleep(10 * time.Second)

		b.restore(t, b.accounts, snapshot)
		time.Sleep(10 * time.Second)
		b.awaitCallbacks(t)

		ada := GetAccount(b.accounts.Replica(b.accounts.Primary()).ReadContext(t.Context()), "ada")
		if notices := strings.Count(b.notices.String(), "\n"); notices != 3 || ada.Balance != OpeningBalance-300 {
			t.Errorf("got %d notices and the balance %d, want three payments", notices, ada.Balance)
		}
	})
}
