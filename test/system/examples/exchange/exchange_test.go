package main

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

func TestMain(m *testing.M) { suite.TestMain(m) }

// Runs the suite with one kill. Only exchange.suite.sh adds the Python subscribers.
func TestFeedsEqualTheRepliesAfterAKill(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and four processes")
	}
	var out strings.Builder
	cfg := demo.Config{Duration: 4 * time.Second, KillEvery: 2 * time.Second, Replicas: 3, Level: understudy.Stable}
	ok, err := suite.Runner(t, cfg, suite.Callers).Run(t.Context(), t.Context(), &out)
	if !ok || err != nil || !strings.Contains(out.String(), " failed=0 lost=0 duplicated=0 ") {
		t.Errorf("Run() = %v, %v; want true, nil and no errors in the result line", ok, err)
	}
	t.Log(out.String())
}

func TestCheckerFindsGapsAndDuplicatesInAFeed(t *testing.T) {
	a := trade{Number: 1}
	b := trade{Number: 2}
	c := trade{Number: 3}
	for name, tc := range map[string]struct {
		feed             []trade
		lost, duplicated int
	}{
		"all trades":        {[]trade{a, b, c}, 0, 0},
		"a gap":             {[]trade{a, c}, 1, 0},
		"a late start":      {[]trade{c}, 2, 0},
		"an early end":      {[]trade{a}, 2, 0},
		"a duplicate":       {[]trade{a, b, b, c}, 0, 1},
		"another order":     {[]trade{a, c, b}, 1, 1},
		"another price":     {[]trade{a, {Number: 2, Price: 1}, c}, 0, 1},
		"an unknown number": {[]trade{a, b, c, {Number: 4}}, 0, 1},
	} {
		var v demo.Verdict
		verifyFeed(name, tc.feed, []trade{a, b, c}, &v)
		if v.Lost != tc.lost || v.Duplicated != tc.duplicated {
			t.Errorf("%s: got %+v, want %d lost and %d duplicated", name, v, tc.lost, tc.duplicated)
		}
	}
}

func TestCheckerFindsAnOlderDepth(t *testing.T) {
	var v demo.Verdict
	verifyDepths("in order", []uint64{0, 2, 2, 5}, &v)
	verifyDepths("older", []uint64{0, 2, 1, 5}, &v)
	if v.Duplicated != 1 {
		t.Errorf("got %+v, want one finding", v)
	}
}

func TestCheckerFindsLostAndCreatedMoney(t *testing.T) {
	for name, tc := range map[string]struct {
		spoil            func(*observations, replicaState)
		lost, duplicated bool
	}{
		"nothing": {spoil: func(*observations, replicaState) {}},
		"lost money": {func(_ *observations, s replicaState) {
			s.Balances["bob/USD"] = balance{deposit, 0}
		}, true, false},
		"created money": {func(_ *observations, s replicaState) {
			s.Balances["bob/USD"] = balance{deposit + 201, 0}
		}, false, true},
		"a lost order": {func(_ *observations, s replicaState) {
			delete(s.Book, 1)
			s.Balances["bob/ACME"] = balance{deposit - 2, 0}
		}, true, false},
		"a repeated order": {func(o *observations, _ replicaState) { o.Placed++ }, false, true},
		"a spoiled feed":   {func(o *observations, _ replicaState) { o.Verdict.Lost++ }, true, false},
	} {
		o := observations{
			Accounts: []string{"ada", "bob"},
			Placed:   2,
			Orders: map[uint64]order{
				1: {Account: "bob", Price: 100, Quantity: 5},
				2: {Account: "ada", IsBuy: true, Price: 101, Quantity: 2},
			},
			Trades: []trade{{Number: 1, Maker: 1, Taker: 2, Price: 100, Quantity: 2}},
		}
		s := replicaState{Book: map[uint64]int64{1: 3}, Balances: map[understudy.Path]balance{
			"ada/USD": {deposit - 200, 0}, "ada/ACME": {deposit + 2, 0},
			"bob/USD": {deposit + 200, 0}, "bob/ACME": {deposit - 5, 3},
		}}
		tc.spoil(&o, s)
		v := verify(o, map[string]replicaState{"a": s})
		if v.Lost > 0 != tc.lost || v.Duplicated > 0 != tc.duplicated {
			t.Errorf("%s: got %+v, want lost %v and duplicated %v", name, v, tc.lost, tc.duplicated)
		}
	}
}

func TestDisasterHasAStepForEachCommandOfTheRunbook(t *testing.T) {
	if _, err := readRunbook(); err != nil {
		t.Error(err)
	}
}

func TestCheckerFindsMissingChangedAndLaterRows(t *testing.T) {
	want := dump{{"t", "same"}: "1", {"t", "changed"}: "1", {"t", "missing"}: "1"}
	got := dump{{"t", "same"}: "1", {"t", "changed"}: "2", {"t", "later"}: "1"}
	var v demo.Verdict
	verifyDump("a", got, want, &v)
	if v.Lost != 2 || v.Duplicated != 1 {
		t.Errorf("got %+v, want 2 lost and 1 duplicated", v)
	}
}
