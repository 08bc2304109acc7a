package bank

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/understudy-rpc/understudy/examples/bank"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

// state is the content of a replica or of an export. The ledger sets only Ledger, and the accounts
// service only the other fields.
type state struct {
	Balances    map[string]int64
	Settlements map[string]settlement
	Ledger      *ledgerDump
}

// A settlement is the effect of the ledger's callbacks on one account.
type settlement struct {
	Settled         uint64
	UnsettledAmount int64
}

type ledgerDump struct {
	Postings   []*bankpb.Posting // ascending for each payer
	Duplicates uint64
}

// openingState returns the state of the accounts service before the first transfer.
func openingState() state {
	s := state{Balances: map[string]int64{}, Settlements: map[string]settlement{}}
	for _, owner := range bank.Owners {
		s.Balances[owner] = bank.OpeningBalance
	}
	return s
}

func (s state) equal(other state) bool {
	if s.Ledger == nil {
		return maps.Equal(s.Balances, other.Balances) && maps.Equal(s.Settlements, other.Settlements)
	}
	hasSamePostings := slices.Equal(texts(s.Ledger.Postings), texts(other.Ledger.Postings))
	return hasSamePostings && s.Ledger.Duplicates == other.Ledger.Duplicates
}

// awaitCallbacks waits until the ledger's outbox has neither a call nor a dead letter.
func (s *site) awaitCallbacks() {
	type table struct {
		Table string
		Rows  int
	}
	check(s.t, s.await(func() error {
		for _, t := range readLines[table](s, "tables", "ledger") {
			if strings.HasSuffix(t.Table, "outbox") && t.Rows > 0 {
				return fmt.Errorf("the ledger's table %s has %d rows", t.Table, t.Rows)
			}
		}
		for _, t := range readLines[table](s, "tables", "accounts") {
			if t.Table == "notice" && t.Rows > 0 {
				return fmt.Errorf("%d notices are pending", t.Rows)
			}
		}
		return nil
	}))
}

// readStates returns the state of every replica, and of an export of each service. Backups and the
// archive lag, so it waits until each has the state of its primary.
func (s *site) readStates() map[string]state {
	states := map[string]state{}
	for _, service := range services {
		want := s.readState(service, service)
		add := func(name string, read func() state) {
			err := s.await(func() error {
				states[name] = read()
				return demo.ErrorIf(!states[name].equal(want), "%s differs from the primary", name)
			})
			if err != nil {
				s.t.Error(err)
			}
		}

		for name, n := range s.replicas {
			if n.service == service {
				add(name, func() state { return s.readState(service, service, "--replica", name) })
			}
		}
		add("export of "+service, func() state { return s.export(service) })
	}
	return states
}

// export executes a service's archived log, without etcd, certificates or the other services.
func (s *site) export(service string) state {
	file := filepath.Join(s.t.TempDir(), service+".snap")
	out, err := s.run(service, "export", "-archive", s.archive, "-out", file)
	check(s.t, err)
	s.t.Logf("%s", bytes.TrimSpace(out))
	return s.readState(service, "--snapshot", file)
}

// readState reads a service's tables from the source that the arguments of understudyctl select.
func (s *site) readState(service string, source ...string) state {
	type row struct {
		Key   string
		Value json.RawMessage
	}
	scan := func(table string) []row {
		return readLines[row](s, slices.Concat([]string{"scan"}, source, []string{table, "--limit", "0"})...)
	}

	if service == "accounts" {
		accounts := openingState()
		for _, r := range scan("accounts") {
			account := new(bankpb.Account)
			check(s.t, protojson.Unmarshal(r.Value, account))
			accounts.Balances[r.Key] = account.Balance
			accounts.Settlements[r.Key] = settlement{account.Settled, account.UnsettledAmount}
		}
		return accounts
	}

	ledger := new(ledgerDump)
	for _, r := range scan("postings") {
		posting := new(bankpb.Posting)
		check(s.t, protojson.Unmarshal(r.Value, posting))
		ledger.Postings = append(ledger.Postings, posting)
	}
	for _, r := range scan("payers") {
		payer := new(bankpb.Payer)
		check(s.t, protojson.Unmarshal(r.Value, payer))
		ledger.Duplicates += payer.Duplicates
	}
	return state{Ledger: ledger}
}

// readLines decodes the output of a command of understudyctl that prints one JSON value per line.
func readLines[T any](s *site, args ...string) (values []T) {
	out, err := s.ctl(args...)
	check(s.t, err)
	for line := range bytes.Lines(out) {
		var value T
		check(s.t, json.Unmarshal(line, &value))
		values = append(values, value)
	}
	return values
}
