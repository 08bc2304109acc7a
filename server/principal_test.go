package server_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
)

func whoAmI(_ any, ctx context.Context, _ *emptypb.Empty) (*wrapperspb.StringValue, error) {
	return wrapperspb.String(understudy.Principal(ctx)), nil
}

var identityService = testservice.Describe("test.Identity",
	testservice.Unary("Write", whoAmI), testservice.Unary("Read", whoAmI).ReadOnly())

// startPair starts a primary and a backup that also have identityService.
func (d *deployment) startPair(opts ...server.Option) (primary, backup server.Config, stopPrimary func()) {
	d.register = func(s grpc.ServiceRegistrar) {
		register(s)
		s.RegisterService(&identityService, struct{}{})
	}
	d.create("counter")
	primary = d.config("a")
	stopPrimary = d.start(primary, opts...)
	d.awaitReady(primary)
	backup = d.config("b")
	d.start(backup, opts...)
	d.awaitReady(backup)
	return primary, backup, stopPrimary
}

func (d *deployment) dial(dir string) *grpc.ClientConn {
	conn, err := client.Config{Store: d.store, TLS: dir}.Dial("counter")
	check(d.t, err)
	d.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func checkPrincipal(ctx context.Context, conn *grpc.ClientConn, want string) error {
	for _, method := range []string{"/test.Identity/Write", "/test.Identity/Read"} {
		got := new(wrapperspb.StringValue)
		if err := conn.Invoke(ctx, method, new(emptypb.Empty), got); err != nil || got.GetValue() != want {
			return fmt.Errorf("%s = %q, %w; want %q", method, got.GetValue(), err, want)
		}
	}
	return nil
}

// Every client sends the same idempotency key. Each holder of a name connects in three ways, with a
// new certificate for each.
func TestEachCertificateIsAPrincipal(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	primary, backup, _ := d.startPair()
	keyed := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", "1")
	for i, holder := range []struct{ role, name, principal string }{
		{"none", "ada", "OU=understudy-none;DNS:ada"},
		{"none", "bob", "OU=understudy-none;DNS:bob"},
		{"replica", "bank", "DNS:bank"},
	} {
		issue := func() string { return d.ca.Issue(t.TempDir(), holder.role, holder.name) }
		for _, conn := range []*grpc.ClientConn{
			d.dialStock(primary.Listen, issue()), d.dialStock(backup.Listen, issue()), d.dial(issue()),
		} {
			if total, err := add(keyed, conn, 1); total != int64(i+1) || err != nil {
				t.Fatalf("%s: add = %d, %v; want %d", holder.name, total, err, i+1)
			}
			check(t, checkPrincipal(t.Context(), conn, holder.principal))
		}
	}
}

// A gateway has one certificate, and passes on the tokens and the idempotency keys of its users. An
// ordinary handler can tell those apart, so its reply to one must not reach another.
func TestUsersOfOneCertificateCannotShareAnIdempotencyKey(t *testing.T) {
	t.Parallel()
	const user = "OU=understudy-none;DNS:gateway"
	chosen := replica.WithPrincipal(func(context.Context) string { return user })
	byCertificate := replica.WithPrincipal(replica.ByCertificate)
	tokenAndKey := []string{"authorization", "ada", "idempotency-key", "1"}
	for name, tc := range map[string]struct {
		options  []replica.Option
		metadata []string
		want     codes.Code
	}{
		"token and key":       {nil, tokenAndKey, codes.FailedPrecondition},
		"only a token":        {nil, []string{"authorization", "ada"}, codes.OK},
		"only a key":          {nil, []string{"idempotency-key", "1"}, codes.FailedPrecondition},
		"token and call ID":   {nil, []string{"authorization", "ada", "understudy-call-id", "1"}, codes.OK},
		"chosen certificates": {[]replica.Option{byCertificate}, []string{"idempotency-key", "1"}, codes.OK},
		"chosen principal":    {[]replica.Option{chosen}, tokenAndKey, codes.OK},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := newDeployment(t)
			primary, backup, _ := d.startPair(server.WithOrdinaryHandlers(), server.WithReplicaOptions(tc.options...))
			dir := d.ca.Issue(t.TempDir(), "none", "gateway")
			ctx := metadata.AppendToOutgoingContext(t.Context(), tc.metadata...)
			conns := []*grpc.ClientConn{d.dialStock(primary.Listen, dir), d.dialStock(backup.Listen, dir), d.dial(dir)}
			for i, conn := range conns {
				if _, err := add(ctx, conn, 1); status.Code(err) != tc.want {
					t.Errorf("client %d: got %v, want %v", i, err, tc.want)
				}
			}
		})
	}
}

// The client keeps its connection to the backup, which then becomes the primary.
func TestClientFollowsACertificateWithAnotherName(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	primary, _, stopPrimary := d.startPair()
	dir := d.ca.Issue(t.TempDir(), "none", "old")
	conn := d.dial(dir)
	check(t, checkPrincipal(t.Context(), conn, "OU=understudy-none;DNS:old"))
	d.ca.Issue(dir, "none", "new")
	stopPrimary()
	d.start(primary)
	poll(t, func() error { return checkPrincipal(t.Context(), conn, "OU=understudy-none;DNS:new") })
}

func TestAnonymousGroupAcceptsTheDefaultClient(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	d.startPair(server.WithReplicaOptions(replica.WithPrincipal(replica.Anonymous)))
	check(t, checkPrincipal(t.Context(), d.dial(d.ca.Issue(t.TempDir(), "none", "ada")), ""))
}

func TestEnablingStockClientsAgainKeepsTheDefaultPrincipal(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	d.startPair(server.WithReplicaOptions(replica.WithStockClients()))
	conn := d.dial(d.ca.Issue(t.TempDir(), "none", "ada"))
	check(t, checkPrincipal(t.Context(), conn, "OU=understudy-none;DNS:ada"))
}

func TestNestedCallsNeedTheServiceAsTheFirstName(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	c := d.config("a")
	d.ca.Issue(c.TLS, "replica", "counter", "a.example")
	conn, err := c.Dial("bank")
	check(t, err)
	check(t, conn.Close())
	d.ca.Issue(c.TLS, "replica", "a.example", "counter")
	if _, err := c.Dial("bank"); !strings.Contains(fmt.Sprint(err), "with counter first") {
		t.Errorf("Dial = %v, want a refusal with the remedy", err)
	}
}
