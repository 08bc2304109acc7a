package bank

import (
	"maps"
	"slices"

	"github.com/understudy-rpc/understudy/examples/bank"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

// audit checks the callers' receipts against the accounts, the ledger and the notifier.
func (n *notifier) audit(callers receipts, replicas map[string]state) demo.Verdict {
	n.mu.Lock()
	defer n.mu.Unlock()
	a := auditor{Verdict: n.verdict}
	var ledger *ledgerDump
	for _, name := range slices.Sorted(maps.Keys(replicas)) {
		switch written := replicas[name].Ledger; {
		case written == nil:
		case ledger == nil:
			ledger = written
		case !slices.Equal(texts(written.Postings), texts(ledger.Postings)) || written.Duplicates != ledger.Duplicates:
			a.reportLost("ledger replica %s differs from the first ledger replica", name)
		}
	}
	if ledger == nil {
		a.reportLost("no ledger replica returned its state")
		return a.Verdict
	}
	a.checkBalances(replicas, ledger.Postings)
	a.checkCallbacks(replicas, ledger.Postings)
	a.checkPostings(callers, ledger)
	a.checkNotices(n.notices, ledger.Postings)
	a.Addf("%d transfers, %d notifications, %d redelivered", len(ledger.Postings), len(n.notices), n.redelivered)
	return a.Verdict
}

type auditor struct{ demo.Verdict }

func (a *auditor) reportLost(format string, args ...any) {
	a.Lost++
	a.Addf(format, args...)
}

func (a *auditor) reportDuplicate(format string, args ...any) {
	a.Duplicated++
	a.Addf(format, args...)
}

// checkBalances checks that the total is unchanged and that each balance matches the ledger.
func (a *auditor) checkBalances(replicas map[string]state, postings []*bankpb.Posting) {
	want := map[string]int64{}
	for _, owner := range bank.Owners {
		want[owner] = bank.OpeningBalance
	}
	for _, p := range postings {
		want[p.From] -= p.Amount
		want[p.To] += p.Amount
	}
	for _, name := range slices.Sorted(maps.Keys(replicas)) {
		if replicas[name].Ledger != nil {
			continue
		}
		sum := int64(0)
		for _, balance := range replicas[name].Balances {
			sum += balance
		}
		if all := int64(len(bank.Owners) * bank.OpeningBalance); sum != all {
			a.reportLost("replica %s: total balance is %d, want %d", name, sum, all)
		}
		if got := replicas[name].Balances; !maps.Equal(got, want) {
			a.reportLost("replica %s: balances are %v, but the ledger implies %v", name, got, want)
		}
	}
}

// checkCallbacks checks that the accounts service has executed one callback for each posting.
func (a *auditor) checkCallbacks(replicas map[string]state, postings []*bankpb.Posting) {
	posted := map[string]uint64{}
	for _, p := range postings {
		posted[p.From]++
	}

	for _, name := range slices.Sorted(maps.Keys(replicas)) {
		if replicas[name].Ledger != nil {
			continue
		}
		for _, owner := range bank.Owners {
			const finding = "replica %s: %s has %+v after %d postings"
			got := replicas[name].Settlements[owner]

			// The amount shows a lost callback even if a duplicate has corrected the count.
			switch {
			case got.Settled > posted[owner]:
				a.reportDuplicate(finding, name, owner, got, posted[owner])
			case got.Settled < posted[owner] || got.UnsettledAmount != 0:
				a.reportLost(finding, name, owner, got, posted[owner])
			}
		}
	}
}

// checkPostings checks that every acknowledged transfer is in the ledger exactly once.
func (a *auditor) checkPostings(callers receipts, ledger *ledgerDump) {
	if ledger.Duplicates > 0 {
		a.Duplicated += int(ledger.Duplicates)
		a.Addf("the ledger received %d duplicate postings", ledger.Duplicates)
	}
	memos := map[string]uint64{}
	paid := map[string]uint64{}
	for _, p := range ledger.Postings {
		if first := memos[p.Memo]; first != 0 {
			a.reportDuplicate("%s was transferred twice, as postings %d and %d", p.Memo, first, p.Number)
		}
		paid[p.From]++
		memos[p.Memo] = p.Number
		if p.Number != paid[p.From] {
			a.reportLost("posting %d of %s is at position %d", p.Number, p.From, paid[p.From])
		}
	}
	written := map[string]bool{}
	for _, text := range texts(ledger.Postings) {
		written[text] = true
	}
	for _, text := range texts(callers.Transfers) {
		if !written[text] {
			a.reportLost("transfer %q is missing from the ledger", text)
		}
	}
	for _, memo := range callers.Payments {
		if memos[memo] == 0 {
			a.reportLost("standing order payment %q is missing from the ledger", memo)
		}
	}
}

// checkNotices checks that notifications and postings correspond one to one.
func (a *auditor) checkNotices(notices map[string]string, postings []*bankpb.Posting) {
	ids := map[string][]string{}
	for id, text := range notices {
		ids[text] = append(ids[text], id)
	}
	for _, text := range texts(postings) {
		switch by := ids[text]; len(by) {
		case 0:
			a.reportLost("no notification for posting %q", text)
		case 1:
		default:
			a.reportDuplicate("notification %q arrived with several call IDs: %q", text, by)
		}
		delete(ids, text)
	}
	for text := range ids {
		a.reportDuplicate("notification %q has no posting in the ledger", text)
	}
}

func texts(postings []*bankpb.Posting) []string {
	all := make([]string, len(postings))
	for i, p := range postings {
		all[i] = bank.Describe(p)
	}
	return all
}
