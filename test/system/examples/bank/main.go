// Command bank is the suite of examples/bank. It kills the primaries of both services under load,
// and then audits the accounts, the ledger and the notifications. ../README.md lists the checks.
package main

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/bank"
	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/test/system/examples/internal/driver"
)

var suite = driver.Suite{
	Name:    "bank",
	Callers: 16,
	Service: newService,
	NewLoad: func(conn *grpc.ClientConn, callers int) driver.Load {
		return newLoad(bankpb.NewAccountsClient(conn), callers)
	},
	Prepare: prepare,
}

func main() { suite.Main() }

// prepare starts the notifier in the parent process, where the audit can read its records.
func prepare(r *demo.Runner) (stop func(), err error) {
	n := newNotifier()
	addr, stop, err := n.serve()
	r.Downstream = driver.Downstream
	r.HasJournal = true
	r.Verify = demo.Verifier(n.audit)
	r.ReplicaArgs = func(int) []string { return []string{"--external", addr} }
	return stop, err
}

// newService returns the ledger or the accounts service, whose connections last as long as the
// process.
func newService(p *driver.Process) (driver.Service, error) {
	if p.IsDownstream {
		return driver.Service{
			Tables:   []understudy.Declaration{bank.PostingTable, bank.PayerTable},
			Register: func(s grpc.ServiceRegistrar) { bankpb.RegisterLedgerServer(s, bank.Ledger{}) },
			State:    func(ctx context.Context) any { return dumpLedger(ctx) },
		}, nil
	}
	ledger, err := p.DialDownstream()
	if err != nil {
		return driver.Service{}, err
	}
	notifier, err := grpc.NewClient(p.External,
		append(interceptor.ExternalDialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		return driver.Service{}, err
	}
	accounts := bank.NewAccounts(ledger, notifier)
	return driver.Service{
		Tables:   accounts.Tables(),
		Options:  bank.AccountKeys,
		Register: accounts.Register,
		State:    func(ctx context.Context) any { return dumpAccounts(ctx) },
	}, nil
}
