package differential

import (
	"testing"

	"github.com/understudy-rpc/understudy/replica"
)

func TestOnlyAnOversizedStockMessageHidesWhatTheHandlerSees(t *testing.T) {
	const limit = 1 * MiB
	for _, test := range []struct {
		name        string
		way         Way
		size        int
		successes   int64
		differences int
	}{
		{name: "oversized, from a stock client", way: StockBackup, size: 2 * limit},
		{name: "within the limit", way: StockBackup, size: limit / 2, differences: 1},
		{name: "from a library client", way: Quiet, size: 2 * limit, differences: 1},
		{name: "with a wrong effect", way: StockBackup, size: 2 * limit, successes: 1, differences: 1},
	} {
		call := Call{Kind: Upload, Class: Ordered, Copies: 1, Client: []Step{{Op: Send, Size: test.size, Count: 1}}}
		plain := record{servers: make([]serverView, 1)}
		plain.servers[0].runs[0] = []string{"failed ResourceExhausted"}
		got := record{outcomes: [][]outcome{{{}}}, servers: make([]serverView, 1)}
		got.servers[0].runs[0] = []string{"failed Canceled"}
		got.servers[0].successes[0] = test.successes

		c := comparison{
			script: Script{Way: test.way, MaxRecv: limit, Calls: []Call{call}},
			oracle: oracle{narrow: plain, wide: plain},
			got:    got,
		}
		c.compareHandlers(0)
		if len(c.differences) != test.differences {
			t.Errorf("%s: got the differences %q, want %d", test.name, c.differences, test.differences)
		}
	}
}

func TestOnlyResultsOfAKilledPrimaryMayWaitForEntries(t *testing.T) {
	for _, test := range []struct {
		name    string
		change  func(*Script, *replica.Status)
		entries int
	}{
		{"results at a backup", func(*Script, *replica.Status) {}, 6},
		{"no kill", func(s *Script, _ *replica.Status) { s.Kill = 0 }, 0},
		{"no primary-only call", func(s *Script, _ *replica.Status) { s.Calls[0].Class = Ordered }, 0},
		{"at the primary", func(_ *Script, st *replica.Status) { st.Role = replica.RolePrimary }, 0},
		{"with replies", func(_ *Script, st *replica.Status) { st.Memory.Replies = MiB }, 0},
		{"with a log", func(_ *Script, st *replica.Status) { st.Memory.Log = 1 }, 0},
	} {
		s := Script{Kill: tick, Calls: []Call{{Kind: Unary, Class: PrimaryOnly, Copies: 3}}}
		st := replica.Status{Role: replica.RoleBackup}
		st.Memory.Waiting = MiB
		test.change(&s, &st)

		if got := s.entriesToFreeResults(st); got != test.entries {
			t.Errorf("%s: got %d entries, want %d", test.name, got, test.entries)
		}
		if !s.holdsMemory(st) {
			t.Errorf("%s: the replica counts as idle although it has not freed the memory", test.name)
		}
	}
}
