package wallet

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	pb "github.com/understudy-rpc/understudy/examples/wallet/walletpb"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

const awaitTimeout = 30 * time.Second

func TestHungWebhookDelaysNothingElse(t *testing.T) {
	if testing.Short() {
		t.Skip("builds two programs, and starts etcd and three replicas")
	}

	r := newReceiver(t)
	s := newSite(t, r.URL)
	conn, err := client.Config{Etcd: s.etcd, Insecure: true}.Dial("wallet")
	check(t, err)
	defer conn.Close()
	wallet := pb.NewWalletClient(conn)

	ctx, cancel := context.WithTimeout(t.Context(), awaitTimeout)
	defer cancel()
	_, err = wallet.Deposit(ctx, &pb.Amount{Account: "ada", Cents: 1500})
	check(t, err)
	_, err = wallet.Spend(ctx, &pb.Amount{Account: "ada", Cents: 1000})
	check(t, err)
	first := r.awaitAlert(ctx)

	// A call, a timer and another task of the same account all end while the webhook hangs.
	_, err = wallet.Subscribe(ctx, &pb.Plan{Account: "ada", Id: "top-up", Cents: 70, Instalments: 1})
	check(t, err)
	check(t, process.Poll(ctx, awaitTimeout, func() error {
		account, err := wallet.Get(ctx, &pb.GetRequest{Account: "ada"})
		if err == nil && account.Cents != 570 {
			err = fmt.Errorf("the balance is %d", account.Cents)
		}
		return err
	}))
	select {
	case <-first.abandoned:
		t.Fatal("the webhook's attempt has ended")
	default:
	}

	// A handover that had to wait for the webhook would give up after a second.
	check(t, s.ctl("handover", "wallet"))
	if second := r.awaitAlert(ctx); second.content != first.content {
		t.Errorf("the first primary has sent %s, and the second %s", first.content, second.content)
	}
	select {
	case <-first.abandoned:
	case <-ctx.Done():
		t.Error("the former primary still waits for the webhook")
	}
}

// A receiver accepts payments, and never answers an alert.
type receiver struct {
	*httptest.Server
	t      *testing.T
	alerts chan alert
}

type alert struct {
	content   string // the idempotency key and the body
	abandoned <-chan struct{}
}

func newReceiver(t *testing.T) *receiver {
	r := &receiver{t: t, alerts: make(chan alert, 10)}
	r.Server = httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		body, err := io.ReadAll(req.Body)
		if err != nil || req.URL.Path != "/alerts" {
			return
		}
		r.alerts <- alert{req.Header.Get("Idempotency-Key") + " " + string(body), req.Context().Done()}
		<-req.Context().Done()
	}))
	t.Cleanup(r.Close) // after the replicas have exited
	return r
}

func (r *receiver) awaitAlert(ctx context.Context) alert {
	r.t.Helper()
	select {
	case a := <-r.alerts:
		return a
	case <-ctx.Done():
		r.t.Fatal("no alert has arrived")
		return alert{}
	}
}

// A site is etcd and three replicas of the example.
type site struct {
	t         *testing.T
	etcd, bin string
}

func newSite(t *testing.T, receiverURL string) *site {
	s := &site{t: t, bin: t.TempDir()}
	s.build("examples", "./wallet")
	s.build("cmd/understudyctl", ".")

	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	check(t, err)
	t.Cleanup(func() { check(t, etcd.Stop()) })
	s.etcd = etcd.Addr

	for _, name := range []string{"a", "b", "c"} {
		p, err := process.Start(process.Spec{Name: name, Program: filepath.Join(s.bin, "wallet"), Args: []string{
			"-dev", "-name", name, "-etcd", s.etcd, "-webhook", receiverURL + "/alerts", "-provider", receiverURL,
		}})
		check(t, err)
		t.Cleanup(func() {
			p.KillAndWait()
			if t.Failed() {
				t.Logf("the log of %s ends with:\n%s", name, p.Log())
			}
		})
	}

	isHealthy := func() error { return s.ctl("status", "wallet", "--expect", "3") }
	check(t, process.Poll(t.Context(), awaitTimeout, isHealthy))
	return s
}

func (s *site) build(module, pkg string) {
	cmd := exec.CommandContext(s.t.Context(), "go", "build", "-ldflags=-s -w", "-o", s.bin, pkg)
	cmd.Dir = filepath.Join("../../../..", module)
	if out, err := cmd.CombinedOutput(); err != nil {
		s.t.Fatalf("build %s: %v\n%s", module, err, out)
	}
}

func (s *site) ctl(args ...string) error {
	cmd := exec.CommandContext(s.t.Context(), filepath.Join(s.bin, "understudyctl"), append(args, "--etcd", s.etcd)...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("understudyctl %q: %w\n%s", args, err, out)
	}
	return nil
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
