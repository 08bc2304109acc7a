package bank

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/examples/bank/bankpb"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/transport"
)

var (
	duration   = flag.Duration("duration", 0, "repeat the kills for at least this long")
	numCallers = flag.Int("callers", 4, "number of concurrent callers")
	cutsPower  = flag.Bool("power-cut", false, "kill all replicas, and discard what their journals have not synced")
)

// minRounds includes each kind of kill, and a second one of both primaries.
const minRounds = 4

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/understudy-rpc/understudy/internal/testutil/process.startAll"))
}

func TestBankSurvivesFailover(t *testing.T) {
	if testing.Short() {
		t.Skip("builds three programs, and starts etcd and six replicas")
	}

	n := newNotifier()
	addr, stopNotifier, err := n.serve()
	check(t, err)
	defer stopNotifier()
	t.Setenv("BANK_NOTIFIER", addr)

	s := newSite(t)
	teller := s.ca.issue(t, "teller", "none")
	checkAuthorization(s, teller)

	conn := s.dial("accounts", teller)
	defer conn.Close()
	l := newLoad(bankpb.NewAccountsClient(conn), *numCallers)
	l.start()
	stopLoad := sync.OnceValue(l.stop)
	defer stopLoad()

	rounds := 0
	for began := time.Now(); rounds < minRounds || time.Since(began) < *duration; rounds++ {
		killAndRestart(s, l, rounds)
	}
	s.awaitPrimaries()
	acknowledged := stopLoad()
	s.awaitCallbacks()

	verdict := n.audit(acknowledged, s.readStates())
	tally := l.Tally()
	tally.Print(t.Output())
	verdict.Print(t.Output())
	t.Logf("calls=%d failed=%d lost=%d duplicated=%d rounds=%d",
		tally.Calls, tally.Failed, verdict.Lost, verdict.Duplicated, rounds)
	if tally.Failed+verdict.Lost+verdict.Duplicated > 0 {
		t.Error("calls have failed, were lost or were duplicated")
	}
}

// killAndRestart kills both primaries in an even round, and one of them in an odd round.
func killAndRestart(s *site, l *load, round int) {
	awaitTransfers(s, l)
	victims := s.awaitPrimaries()
	if *cutsPower {
		victims = slices.Collect(maps.Values(s.replicas))
		s.t.Log("cutting the power")
		s.kill(victims...)
		s.start(victims...)
		return
	}

	if round%2 == 1 {
		victims = []*node{victims[round/2%2]}
	}
	var names []string
	for _, n := range victims {
		names = append(names, n.spec.Name)
	}

	// The victims stay down at first, so only their backups can complete the transfers.
	began := time.Now()
	s.kill(victims...)
	awaitTransfers(s, l)
	s.t.Logf("killed %s; new transfers were complete after %v", names, time.Since(began).Round(time.Millisecond))
	s.start(victims...)
}

// awaitTransfers waits for more transfers than can be in flight, so one of them is new.
func awaitTransfers(s *site, l *load) {
	want := l.transfers() + l.callers + 1
	check(s.t, process.Poll(s.t.Context(), awaitTimeout, func() error {
		return demo.ErrorIf(l.transfers() < want, "the transfers have stopped: %v", l.Tally().Failures)
	}))
}

// checkAuthorization checks that only the services can call each other's methods. tlsDir has the
// valid certificate of a client. The audit would also detect the effect of a forged call.
func checkAuthorization(s *site, tlsDir string) {
	t := s.t
	wantRefusal := func(target string, err error) {
		if text := fmt.Sprint(err); !strings.Contains(text, "PermissionDenied desc = only DNS:") {
			t.Errorf("a client's forged call to %s: got %v, want a refusal by Authorize", target, err)
		}
	}
	forgeAt := func(n *node, dir string) error {
		conn, err := grpc.NewClient(n.addr, grpc.WithTransportCredentials(s.ca.stockCredentials(t, dir)))
		check(t, err)
		defer conn.Close()
		return forge(t.Context(), conn, n.service)
	}

	for _, service := range services {
		conn := s.dial(service, tlsDir)
		ctx, cancel := context.WithTimeout(t.Context(), callTimeout)
		err := forge(ctx, conn, service)
		if err == nil { // a one-way call is only queued
			err = transport.Flush(ctx, conn)
		}
		cancel()
		wantRefusal(service, err)
		check(t, conn.Close())
	}

	callerOf := map[string]string{"accounts": "ledger", "ledger": "accounts"}
	for name, n := range s.replicas {
		wantRefusal(name, forgeAt(n, tlsDir))

		impostor := newAuthority(t).issue(t, "impostor", "replica", callerOf[n.service])
		if err := forgeAt(n, impostor); status.Code(err) != codes.Unavailable {
			t.Errorf("a call to %s with another CA's certificate: got %v, want a failed handshake", name, err)
		}
	}
}

// forge calls the method that a service reserves for the other one.
func forge(ctx context.Context, conn *grpc.ClientConn, service string) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	p := &bankpb.Posting{Number: 1, From: "ada", To: "eve", Amount: 1000, Memo: "forged"}
	if service == "accounts" {
		_, err := bankpb.NewAccountsClient(conn).Settle(ctx, p)
		return err
	}
	_, err := bankpb.NewLedgerClient(conn).Post(ctx, &bankpb.PostRequest{Postings: []*bankpb.Posting{p}})
	return err
}
