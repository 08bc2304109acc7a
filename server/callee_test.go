package server_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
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

	err = server.Run(t.Context(), c, replica.Tables(totals), register, withArchive, server.WithCallees(counter))
	wantMentions(t, fmt.Sprint(err), "another Run")
}

func TestMisusedCalleeNamesTheRemedy(t *testing.T) {
	t.Parallel()
	_, err := add(t.Context(), server.NewCallee("counter"), 1)
	wantMentions(t, fmt.Sprint(err), "FailedPrecondition", "server.WithCallees")

	d := newDeployment(t)
	c := d.config("a")
	run := func(callees ...*server.Callee) string {
		return fmt.Sprint(server.Run(t.Context(), c, replica.Tables(totals), register, server.WithCallees(callees...)))
	}
	wantMentions(t, run(nil, server.NewCallee("a/b")), "invalid configuration", "NewCallee", `"a/b"`)

	// Each replica would have the principal of its host.
	c.TLS = d.ca.Issue(t.TempDir(), "replica", "a.example.com", "counter")
	wantMentions(t, run(server.NewCallee("ledger")), "with counter first")
}

func TestMirrorDialsWithoutStoreOrCertificates(t *testing.T) {
	t.Parallel()
	conn, err := server.Config{Service: "doubler", Mirror: "memory"}.Dial("counter")
	check(t, err)
	check(t, conn.Close())
}
