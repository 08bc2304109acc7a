package ordinary

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/principal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// serverDefault is the principal that package server sets unless the author chooses one.
var serverDefault replica.PrincipalFunc = principal.OfCertificate

// userHeaders are some of the headers by which services tell their users apart.
var userHeaders = []string{"authorization", "x-api-key", "cookie", "x-known-only-to-the-handler"}

// holderHeader stands in for TLS, which the kit lacks. It has the name in the caller's certificate.
const holderHeader = "x-certificate"

func incomingHeader(ctx context.Context, name string) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, name), "")
}

func outgoingHeader(ctx context.Context, name string) string {
	md, _ := metadata.FromOutgoingContext(ctx)
	return strings.Join(md[name], "")
}

func certificateOf(holder string) *x509.Certificate {
	return &x509.Certificate{Subject: pkix.Name{CommonName: holder}}
}

// verifyCertificate gives a call with holderHeader the peer of a verified certificate.
func verifyCertificate(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if holder := incomingHeader(ctx, holderHeader); holder != "" {
		state := tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{certificateOf(holder)}}}
		ctx = peer.NewContext(ctx, &peer.Peer{AuthInfo: credentials.TLSInfo{State: state}})
	}
	return next(ctx, req)
}

// declareCertificate returns the principal that a library client with holderHeader declares.
func declareCertificate(ctx context.Context) string {
	if holder := outgoingHeader(ctx, holderHeader); holder != "" {
		return transport.CertificatePrincipal(certificateOf(holder))
	}
	return ""
}

func namingCallers(f replica.PrincipalFunc) build {
	return build{options: []replica.Option{replica.WithPrincipal(f)}}
}

// startWithCertificates starts a group whose callers may have holderHeader.
func (b build) startWithCertificates(t *testing.T, opts ...understudytest.Option) *group {
	return b.start(t, append(opts, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(verifyCertificate)),
		understudytest.ClientOptions(transport.WithPrincipal(declareCertificate)))...)
}

// ticketFor returns a request that sells the next ticket to the user whom the header names.
func ticketFor(header string) *text {
	return request("sold", func(ctx context.Context) (string, error) {
		put(ctx, "sold", get(ctx, "sold")+"x")
		return fmt.Sprint(incomingHeader(ctx, header), len(get(ctx, "sold"))), nil
	})
}

// buy sends req with the given pairs of metadata, and returns the reply.
func (g *group) buy(conn *grpc.ClientConn, req *text, pairs ...string) (string, error) {
	reply := new(text)
	err := conn.Invoke(metadata.AppendToOutgoingContext(g.t.Context(), pairs...), write, req, reply)
	return reply.GetValue(), err
}

// wantTicket checks the result of buy.
func (g *group) wantTicket(want string, conn *grpc.ClientConn, req *text, pairs ...string) {
	g.t.Helper()
	if got, err := g.buy(conn, req, pairs...); got != want || err != nil {
		g.t.Errorf("the call with %q has received %q, %v; want %q", pairs, got, err, want)
	}
}

// wantRefusal checks that buy fails with FailedPrecondition, and with all the parts in its message.
func (g *group) wantRefusal(parts []string, conn *grpc.ClientConn, req *text, pairs ...string) {
	g.t.Helper()
	_, err := g.buy(conn, req, pairs...)
	g.wantCode(err, codes.FailedPrecondition)
	wantMentions(g.t, fmt.Sprint(pairs), err, parts...)
}

var threeChoices = []string{"replica.WithPrincipal a function", "replica.ByCertificate", "replica.Anonymous"}

// Ada and Bob send the same key and request, without a certificate or through one gateway.
func TestNoUserReceivesAnothersReplyByDefault(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		g := namingCallers(serverDefault).startWithCertificates(t)
		conn := dial(g)
		for _, header := range userHeaders {
			req := ticketFor(header)
			for _, holder := range []string{"", "gateway"} {
				for i := range everyMode {
					user := []string{"ada", "bob"}[i%2]
					g.wantRefusal(threeChoices, conn, req, header, user, holderHeader, holder, "idempotency-key", "1")
				}
			}
		}

		// No handler has run, and a call without a key needs no choice.
		g.wantTicket("ada1", conn, ticketFor("cookie"), "cookie", "ada")
	})
}

func TestUsersWithNamesHaveTheirOwnKeys(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		for _, header := range userHeaders {
			verified := func(ctx context.Context) string { return incomingHeader(ctx, header) }
			declared := func(ctx context.Context) string { return outgoingHeader(ctx, header) }
			g := namingCallers(verified).start(t, understudytest.ClientOptions(transport.WithPrincipal(declared)))
			conn := dial(g)
			req := ticketFor(header)

			g.wantTicket("ada1", conn, req, header, "ada", "idempotency-key", "1")
			g.wantTicket("bob2", conn, req, header, "bob", "idempotency-key", "1")
			g.wantTicket("ada1", conn, req, header, "ada", "idempotency-key", "1")

			// This is also how a function behaves that reads the wrong header.
			g.wantRefusal([]string{"has not named its caller"}, conn, req, "idempotency-key", "1")
		}
	})
}

func TestEachCertificateHasItsOwnKeys(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		g := namingCallers(replica.ByCertificate).startWithCertificates(t)
		conn := dial(g)
		req := ticketFor(holderHeader)

		g.wantTicket("ada1", conn, req, holderHeader, "ada", "idempotency-key", "1")
		g.wantTicket("bob2", conn, req, holderHeader, "bob", "idempotency-key", "1")
		g.wantTicket("ada1", conn, req, holderHeader, "ada", "idempotency-key", "1")
		g.wantRefusal([]string{"no verified certificate"}, conn, req, "x-api-key", "eve", "idempotency-key", "1")
	})
}

// A service can add tokens after its author has chosen a principal that ignores them.
func TestTokenNeedsAFunctionThatNamesItsUser(t *testing.T) {
	choices := map[string]replica.PrincipalFunc{"Anonymous": replica.Anonymous, "ByCertificate": replica.ByCertificate}
	forEach(t, routes, func(t *testing.T, dial route) {
		for name, f := range choices {
			g := namingCallers(f).startWithCertificates(t)
			conn := dial(g)
			req := ticketFor("authorization")
			for i := range everyMode {
				g.wantRefusal([]string{"the token's user"}, conn, req,
					holderHeader, "gateway", "authorization", fmt.Sprint(name, i), "idempotency-key", "1")
			}
			g.wantRow("sold", "")
		}
	})
}

// Deterministic handlers store keys under the default principal, as ordinary ones did in earlier
// builds. A refusal of the retry would tell the caller that its call was never executed.
func TestStoredKeysStayValid(t *testing.T) {
	type caller struct {
		holder string
		choice replica.PrincipalFunc
	}
	for name, c := range map[string]caller{
		"certificate": {"ada", replica.ByCertificate},
		"none":        {"", replica.Anonymous},
	} {
		t.Run(name, func(t *testing.T) {
			forEach(t, routes, func(t *testing.T, dial route) {
				defaults := []replica.Option{replica.WithPrincipal(serverDefault), replica.WithoutContextValues()}
				g := build{isDeterministic: true, options: defaults}.startWithCertificates(t)
				req := request("sold", appendTo("sold", "x"))
				stored := []string{holderHeader, c.holder, "idempotency-key", "stored"}
				unused := []string{holderHeader, c.holder, "idempotency-key", "unused"}
				g.wantTicket("x", dial(g), req, stored...)

				g.must(g.Deploy(namingCallers(serverDefault).release()))
				g.wantTicket("x", dial(g), req, stored...)
				g.wantRefusal(threeChoices, dial(g), req, unused...)

				// The group has not stored the refusal.
				g.must(g.Deploy(namingCallers(c.choice).release()))
				g.wantTicket("x", dial(g), req, stored...)
				g.wantTicket("xx", dial(g), req, unused...)
			})
		})
	}
}

func TestUniqueKeysNeedNoChoice(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := namingCallers(serverDefault).start(t)
		conn := g.DialStock("caller", []int{g.backup()})
		req := request("sold", appendTo("sold", "x"))
		for range 2 {
			g.wantTicket("x", conn, req, "understudy-task", "1", "idempotency-key", "of a task")
			g.wantTicket("xx", conn, req, "understudy-call-id", "of a nested call")
		}
	})
}

// A program that has chosen certificates still runs with -dev, where no caller has one.
func TestDevelopmentNeedsAChoiceButNoCertificate(t *testing.T) {
	type choice struct {
		f    replica.PrincipalFunc
		want codes.Code
	}
	forEach(t, map[string]choice{
		"default":       {serverDefault, codes.FailedPrecondition},
		"ByCertificate": {replica.ByCertificate, codes.OK},
	}, func(t *testing.T, c choice) {
		cluster := namingCallers(c.f).release().Start(t, 1, understudytest.ReplicaOptions(replica.WithDevelopment()))
		g := &group{Cluster: cluster, t: t}
		_, err := g.buy(g.DialStock("caller", []int{0}), ticketFor("cookie"), "idempotency-key", "1")
		if status.Code(err) != c.want {
			t.Errorf("got %v, want %v", err, c.want)
		}
	})
}

// A unit test fails where production would.
func TestUnitHasTheDefaultOfPackageServer(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		u := build{lacksStockClients: true}.release().StartUnit(t)
		g := &group{Cluster: u.Cluster, t: t}
		g.wantRefusal(threeChoices, g.Dial("caller"), ticketFor("cookie"), "cookie", "ada", "idempotency-key", "1")
	})
}
