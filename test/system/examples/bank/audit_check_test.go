package bank

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/examples/bank"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
)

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
		"missing callback": {func(k *auditInput) { k.accounts.Settlements["ada"] = settlement{0, 5} }, found{lost: 1}},
		"duplicate callback": {func(k *auditInput) {
			k.accounts.Settlements["ada"] = settlement{2, -5}
		}, found{duplicated: 1}},
		"callback for another posting": {func(k *auditInput) {
			k.accounts.Settlements["ada"] = settlement{1, 2}
		}, found{lost: 1}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			k := consistentInput()
			c.corrupt(k)
			v := k.notifier.audit(k.receipts, map[string]state{"a": k.accounts, "d": k.ledger})
			if got := (found{v.Lost, v.Duplicated}); got != c.want {
				t.Errorf("got %+v, want %+v: %q", got, c.want, v.Findings)
			}
		})
	}
}

// consistentInput returns the audit input after three successful transfers.
func consistentInput() *auditInput {
	k := &auditInput{notifier: newNotifier(), ledger: state{Ledger: new(ledgerDump)}, accounts: openingState()}
	for i := range 3 {
		p := &bankpb.Posting{Number: 1, From: bank.Owners[i], To: bank.Owners[i+1], Amount: 5,
			Memo: fmt.Sprint("invoice ", i)}
		k.accounts.Balances[p.From] -= p.Amount
		k.accounts.Balances[p.To] += p.Amount
		k.accounts.Settlements[p.From] = settlement{Settled: 1}
		k.ledger.Ledger.Postings = append(k.ledger.Ledger.Postings, p)
		k.notifier.notices[fmt.Sprint("id", i)] = bank.Describe(p)
		k.receipts.Transfers = append(k.receipts.Transfers, proto.CloneOf(p))
	}
	return k
}
