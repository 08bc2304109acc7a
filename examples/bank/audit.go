package main

import (
	"maps"
	"slices"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/examples/internal/demo"
)

// state is what a replica says of itself to the play: one of the accounts, or one of the ledger.
type state struct {
	Balances map[string]int64 `json:"balances,omitempty"`
	Written  *bankpb.Written  `json:"written,omitempty"`
}

// audit compares what the callers were told with the accounts, the ledger and the notifier.
func (n *notifier) audit(callers told, replicas map[string]state, _ string) demo.Verdict {
	n.mu.Lock()
	defer n.mu.Unlock()
	a := auditor{Verdict: n.found}
	var ledger *bankpb.Written
	for _, name := range slices.Sorted(maps.Keys(replicas)) {
		switch written := replicas[name].Written; {
		case written == nil:
		case ledger == nil:
			ledger = written
		case !slices.Equal(texts(written.Postings), texts(ledger.Postings)) || written.Again != ledger.Again:
			a.loses("%s has another ledger than the replicas before it", name)
		}
	}
	if ledger == nil {
		a.loses("nobody has the ledger")
		return a.Verdict
	}
	a.money(replicas, ledger.Postings)
	a.postings(callers, ledger)
	a.notices(n.told, ledger.Postings)
	a.Find("%d transfers; the notifier was told of %d, and of %d again", len(ledger.Postings), len(n.told), n.again)
	return a.Verdict
}

type auditor struct{ demo.Verdict }

func (a *auditor) loses(format string, args ...any) {
	a.Lost++
	a.Find(format, args...)
}

func (a *auditor) doubles(format string, args ...any) {
	a.Duplicated++
	a.Find(format, args...)
}

// money: none has come from nowhere, or is gone, and each owner has what the ledger says.
func (a *auditor) money(replicas map[string]state, postings []*bankpb.Posting) {
	should := map[string]int64{}
	for _, owner := range owners {
		should[owner] = opening
	}
	for _, p := range postings {
		should[p.From] -= p.Amount
		should[p.To] += p.Amount
	}
	for _, name := range slices.Sorted(maps.Keys(replicas)) {
		if replicas[name].Written != nil {
			continue
		}
		sum := int64(0)
		for _, balance := range replicas[name].Balances {
			sum += balance
		}
		if all := int64(len(owners) * opening); sum != all {
			a.loses("%s has %d in all accounts, and should have %d", name, sum, all)
		}
		if has := replicas[name].Balances; !maps.Equal(has, should) {
			a.loses("%s has %v, by the ledger it should have %v", name, has, should)
		}
	}
}

// postings: the ledger has what callers were told, and each of their transfers once.
func (a *auditor) postings(callers told, ledger *bankpb.Written) {
	if ledger.Again > 0 {
		a.Duplicated += int(ledger.Again)
		a.Find("%d postings came to the ledger again", ledger.Again)
	}
	memos := map[string]uint64{}
	for i, p := range ledger.Postings {
		if first := memos[p.Memo]; first != 0 {
			a.doubles("%s was transferred as %d and %d", p.Memo, first, p.Number)
		}
		if memos[p.Memo] = p.Number; p.Number != uint64(i+1) {
			a.loses("posting %d is in the place of %d", p.Number, i+1)
		}
	}
	written := map[string]bool{}
	for _, text := range texts(ledger.Postings) {
		written[text] = true
	}
	for _, text := range texts(callers.Transfers) {
		if !written[text] {
			a.loses("the ledger lacks %q", text)
		}
	}
	for _, memo := range callers.Payments {
		if memos[memo] == 0 {
			a.loses("the ledger lacks %q, of a standing order", memo)
		}
	}
}

// notices: the notifier was told of each posting, by one id, and of nothing else.
func (a *auditor) notices(told map[string]string, postings []*bankpb.Posting) {
	ids := map[string][]string{}
	for id, text := range told {
		ids[text] = append(ids[text], id)
	}
	for _, text := range texts(postings) {
		switch by := ids[text]; len(by) {
		case 0:
			a.loses("the notifier wasn't told %q", text)
		case 1:
		default:
			a.doubles("the notifier was told %q by several ids, %q", text, by)
		}
		delete(ids, text)
	}
	for text := range ids {
		a.doubles("the notifier was told %q, which isn't in the ledger", text)
	}
}

func texts(postings []*bankpb.Posting) []string {
	all := make([]string, len(postings))
	for i, p := range postings {
		all[i] = describe(p)
	}
	return all
}
