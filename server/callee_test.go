package server_test

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/transport"
)

// secureToken is per-RPC credentials that, like real ones, refuse a connection without TLS.
type secureToken struct{}

func (secureToken) RequireTransportSecurity() bool { return true }

func (secureToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer test"}, nil
}

// startDoubler runs a process of the service "doubler", with a Callee of its own.
func (d *deployment) startDoubler(c server.Config, opts ...server.Option) *server.Callee {
	counter := server.NewCallee("counter", client.WithDialOptions(grpc.WithPerRPCCredentials(secureToken{})))
	process := *d
	process.register = doubler{counter}.register
	process.start(c, append(opts, server.WithCallees(counter))...)
	return counter
}

func TestCalleeFollowsTheSettingsAndTheMode(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	d.create("counter")
	d.start(d.config("a"), server.WithReplicaOptions(replica.WithReplicatedUnaryInterceptor(
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if got := understudy.Principal(ctx); got != "DNS:doubler" {
				t.Errorf("the caller has the principal %q", got)
			}
			return next(ctx, req)
		})))

	c := d.config("b")
	c.Service = "doubler"
	c.TLS = d.ca.Issue(t.TempDir(), "replica", "doubler", "b.example.com")
	c.Archive = t.TempDir()
	withArchive := server.WithArchive(archive.OpenDir, archive.WithInterval(50*time.Millisecond))
	d.create(c.Service)
	counter := d.startDoubler(c, withArchive)

	sink := new(totalSink)
	m := server.Config{Service: c.Service, Archive: c.Archive, Mirror: "memory", Monitoring: "off",
		MirrorInterval: 50 * time.Millisecond}
	d.startDoubler(m, withArchive, server.WithMirror(sink.open),
		server.WithStartHook(func(*replica.Replica, *grpc.Server) { t.Error("a mirror has run a start hook") }))

	conn, err := c.Dial(c.Service)
	check(t, err)
	defer conn.Close()
	for _, want := range []int64{10, 20} { // the first call may be in the mirror's base
		_, err = add(t.Context(), conn, 5)
		check(t, err)
		poll(t, func() error {
			sink.mu.Lock()
			defer sink.mu.Unlock()
			if sink.total.Value != want {
				return fmt.Errorf("the sink has the total %d, want %d", sink.total.Value, want)
			}
			return nil
		})
	}

	_, err = add(t.Context(), counter, 1)
	wantMentions(t, fmt.Sprint(err), "pass the handler's context")

	err = runCounter(t.Context(), c, register, withArchive, server.WithCallees(counter))
	wantMentions(t, fmt.Sprint(err), "another Run")
}

func TestMisusedCalleeNamesTheRemedy(t *testing.T) {
	t.Parallel()
	_, err := add(t.Context(), server.NewCallee("counter"), 1)
	wantMentions(t, fmt.Sprint(err), "FailedPrecondition", "server.WithCallees")

	d := newDeployment(t)
	c := d.config("a")
	run := func(callees ...*server.Callee) string {
		return fmt.Sprint(runCounter(t.Context(), c, register, server.WithCallees(callees...)))
	}
	wantMentions(t, run(nil, server.NewCallee("a/b")), "invalid configuration", "NewCallee", `"a/b"`)

	// Each replica would have the principal of its host.
	c.TLS = d.ca.Issue(t.TempDir(), "replica", "a.example.com", "counter")
	wantMentions(t, run(server.NewCallee("ledger")), "with counter first")
}

func TestCalleeThatCanNeverWorkIsRefused(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	c := d.config("a")

	// A replica that accepts its configuration stops at once.
	run := func(callee *server.Callee) error {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		return runCounter(ctx, c, register, server.WithCallees(callee),
			server.WithStartHook(func(*replica.Replica, *grpc.Server) { cancel() }))
	}
	wantAccepted := func(callee *server.Callee) {
		t.Helper()
		if err := run(callee); strings.Contains(fmt.Sprint(err), "WithCallees") {
			t.Errorf("Run = %v, want it to accept the callee", err)
		}
	}

	invalid := server.NewCallee("ledger", client.WithTransportOptions(transport.WithDefaultTimeout(-1)))
	wantMentions(t, fmt.Sprint(run(invalid)), "invalid configuration", "WithDefaultTimeout")

	clients := testcert.NewCA(t)
	c.ClientCA = filepath.Join(t.TempDir(), "clients.crt")
	check(t, os.WriteFile(c.ClientCA, clients.PEM, 0o600))
	for _, c.AnonymousClients = range []bool{false, true} {
		wantMentions(t, fmt.Sprint(run(server.NewCallee("counter"))), "invalid configuration", "-client-ca", "add")
	}

	// Another service has its own -client-ca, and an anonymous caller may have a token.
	wantAccepted(server.NewCallee("ledger"))
	wantAccepted(server.NewCallee("counter", client.WithDialOptions(grpc.WithPerRPCCredentials(secureToken{}))))

	c.AnonymousClients = false
	check(t, os.WriteFile(c.ClientCA, slices.Concat(clients.PEM, d.ca.PEM), 0o600))
	wantAccepted(server.NewCallee("counter"))
}

// logLines is an io.Writer that passes on each line of a log, unless its buffer is full.
type logLines chan string

func (l logLines) Write(line []byte) (int, error) {
	select {
	case l <- string(line):
	default:
	}
	return len(line), nil
}

func TestCalleeLogsThatItsCertificateIsRejected(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	called := d.config("a")
	called.ClientCA = filepath.Join(t.TempDir(), "clients.crt")
	check(t, os.WriteFile(called.ClientCA, testcert.NewCA(t).PEM, 0o600))
	d.create("counter")
	d.start(called)

	c := d.config("b")
	c.Service = "doubler"
	c.TLS = d.ca.Issue(t.TempDir(), "replica", "doubler")
	d.create(c.Service)
	lines := make(logLines, 1000)
	d.startDoubler(c, server.WithReplicaOptions(replica.WithLogger(slog.New(slog.NewTextHandler(lines, nil)))))

	timeout := time.After(time.Minute)
	for line := ""; !strings.Contains(line, "target=counter") || !strings.Contains(line, "tls: certificate required"); {
		select {
		case line = <-lines:
		case <-timeout:
			t.Fatal("no line of the log names the cause")
		}
	}
}

func TestMirrorDialsWithoutStoreOrCertificates(t *testing.T) {
	t.Parallel()
	conn, err := server.Config{Service: "doubler", Mirror: "memory"}.Dial("counter")
	check(t, err)
	check(t, conn.Close())
}
