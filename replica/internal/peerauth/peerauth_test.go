package peerauth_test

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func methodsOf(services ...grpc.ServiceDesc) (names []string) {
	for _, d := range services {
		for _, m := range d.Methods {
			names = append(names, "/"+d.ServiceName+"/"+m.MethodName)
		}
		for _, m := range d.Streams {
			names = append(names, "/"+d.ServiceName+"/"+m.StreamName)
		}
	}
	return names
}

func TestEachIdentityMayCallOnlyTheMethodsOfItsRole(t *testing.T) {
	admin := methodsOf(pb.Admin_ServiceDesc)
	statusOnly := []string{pb.Admin_Status_FullMethodName}
	all := append(methodsOf(pb.Admin_ServiceDesc, pb.Peer_ServiceDesc, pb.Connection_ServiceDesc, desc),
		wire.ReadIndexMethod, "/unknown.Service/Status", "/understudy.v1.AdminX/Status")
	withUnits := func(units ...string) func(*authority) *tls.Config {
		return func(ca *authority) *tls.Config { return ca.config(ca.issue("caller", year, units...)) }
	}
	for name, tt := range map[string]struct {
		config  func(*authority) *tls.Config
		allowed []string
	}{
		"no certificate":       {func(ca *authority) *tls.Config { return &tls.Config{RootCAs: ca.pool} }, nil},
		"no role":              {withUnits(), nil},
		"unknown role":         {withUnits("understudy-admin", "replica"), nil},
		"observer":             {withUnits(observerUnit), statusOnly},
		"replica and observer": {withUnits(replicaUnit, observerUnit), statusOnly},
		"operator":             {withUnits("sre", operatorUnit), admin},
		"replica":              {withUnits(replicaUnit), all},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				ca := newAuthority(year)
				g := newGroup(t, 1, func(host string) *tls.Config {
					config := ca.replicaConfig(host)
					config.ClientAuth = tls.VerifyClientCertIfGiven
					return config
				})
				conn := g.dialPeerPort(tt.config(ca))
				for _, method := range all {
					err := invoke(t, conn, method)
					if (status.Code(err) == codes.PermissionDenied) == slices.Contains(tt.allowed, method) {
						t.Errorf("%s returned %v", method, err)
					}
				}
			})
		})
	}
}

// relocated is a listener that reports another address.
type relocated struct {
	net.Listener
	addr net.Addr
}

func (l relocated) Addr() net.Addr { return l.addr }

// serve runs a replica for a second, and returns the error of Serve. during receives a function
// that connects to the peer port.
func serve(
	t *testing.T, loopback bool, creds credentials.TransportCredentials,
	during func(dial func(credentials.TransportCredentials) *grpc.ClientConn), opts ...replica.Option,
) error {
	network := simnet.New()
	lis, _ := network.Listen("host")
	peers, _ := network.Listen("host")
	target := "passthrough:///" + peers.Addr().String()
	if loopback {
		peers = relocated{peers, &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 2}}
	}
	r, err := replica.New(t.Context(), "test", replica.Stateless(), append(opts, replica.WithName("host"),
		replica.WithStore(memory.NewStore()), replica.WithClock(clock.Monotonic()),
		replica.WithLogger(slog.New(slog.DiscardHandler)), replica.WithPeerListener(peers, creds, creds))...)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	served := make(chan error, 1)
	go func() { served <- r.Serve(ctx, grpc.NewServer(interceptor.ServerOptions(r)...), lis) }()
	select {
	case err := <-served:
		return err
	case <-time.After(time.Second):
	}
	during(func(creds credentials.TransportCredentials) *grpc.ClientConn {
		conn, err := grpc.NewClient(target, grpc.WithTransportCredentials(creds),
			grpc.WithContextDialer(network.Dialer("stranger")))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = conn.Close() })
		return conn
	})
	cancel()
	return <-served
}

func TestUnauthenticatedPeerPortNeedsConsent(t *testing.T) {
	clientAuth := func(auth tls.ClientAuthType) func(*tls.Config) {
		return func(c *tls.Config) { c.ClientAuth = auth }
	}
	for name, weaken := range map[string]func(*tls.Config){
		"insecure credentials": nil,
		"NoClientCert":         clientAuth(tls.NoClientCert),
		"RequestClientCert":    clientAuth(tls.RequestClientCert),
		"RequireAnyClientCert": clientAuth(tls.RequireAnyClientCert),
		"InsecureSkipVerify":   func(c *tls.Config) { c.InsecureSkipVerify = true },
		"no client certificate": func(c *tls.Config) {
			c.ClientAuth = tls.VerifyClientCertIfGiven
			c.GetClientCertificate = nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T) {
				creds := insecure.NewCredentials()
				if weaken != nil {
					config := newAuthority(year).replicaConfig("host")
					weaken(config)
					creds = credentials.NewTLS(config)
				}
				check := func(dial func(credentials.TransportCredentials) *grpc.ClientConn) {
					if err := invoke(t, dial(creds), pb.Peer_PreVote_FullMethodName); err != nil {
						t.Errorf("PreVote returned %v", err)
					}
				}
				if err := serve(t, false, creds, check); err == nil || !strings.Contains(err.Error(), "mutual TLS") {
					t.Errorf("Serve returned %v, want an error that asks for mutual TLS", err)
				}
				if err := serve(t, true, creds, check); (err == nil) != (weaken == nil) {
					t.Errorf("on loopback, Serve returned %v; only plaintext needs no consent there", err)
				}
				if err := serve(t, false, creds, check, replica.WithInsecurePeers()); err != nil {
					t.Errorf("with WithInsecurePeers, Serve returned %v", err)
				}
			})
		})
	}
}

// The replica's handshake with itself fails here, so Serve cannot know that the port is weak.
func TestUnverifiedCertificateIsDenied(t *testing.T) {
	for _, auth := range []tls.ClientAuthType{tls.NoClientCert, tls.RequestClientCert, tls.RequireAnyClientCert} {
		t.Run(auth.String(), func(t *testing.T) {
			run(t, func(t *testing.T) {
				ca := newAuthority(year)
				config := ca.replicaConfig("host")
				forged := newAuthority(year).replicaConfig("host")
				config.ClientAuth = auth
				forged.RootCAs = ca.pool
				config.RootCAs = newAuthority(year).pool
				check := func(dial func(credentials.TransportCredentials) *grpc.ClientConn) {
					err := invoke(t, dial(credentials.NewTLS(forged)), pb.Admin_SaveSnapshot_FullMethodName)
					if status.Code(err) != codes.PermissionDenied {
						t.Errorf("SaveSnapshot returned %v, want PermissionDenied", err)
					}
				}
				if err := serve(t, false, credentials.NewTLS(config), check); err != nil {
					t.Error(err)
				}
			})
		})
	}
}

func TestServeRequiresTheReplicaRole(t *testing.T) {
	run(t, func(t *testing.T) {
		ca := newAuthority(year)
		for _, unit := range []string{"other", observerUnit, operatorUnit} {
			creds := credentials.NewTLS(ca.config(ca.issue("host", year, unit)))
			err := serve(t, false, creds, func(func(credentials.TransportCredentials) *grpc.ClientConn) {})
			if err == nil || !strings.Contains(err.Error(), "lacks the role replica") {
				t.Errorf("with the unit %s, Serve returned %v", unit, err)
			}
		}
	})
}

func TestReplicaDialsOnlyReplicas(t *testing.T) {
	for _, unit := range []string{"other", observerUnit, operatorUnit} {
		t.Run(unit, func(t *testing.T) {
			run(t, func(t *testing.T) {
				ca := newAuthority(year)
				var primaryCert atomic.Pointer[tls.Certificate]
				primaryCert.Store(ca.issue("replica0", year, replicaUnit))
				g := newGroup(t, 1, func(host string) *tls.Config {
					if host == "replica0" {
						return ca.renewing(primaryCert.Load)
					}
					return ca.replicaConfig(host)
				})
				primaryCert.Store(ca.issue("replica0", year, unit))
				g.Start(g.AddReplica())
				time.Sleep(10 * time.Second)
				if s := g.Replica(1).Status(); !strings.Contains(s.JoinFailure, "not a replica") {
					t.Errorf("the second replica is %s, and its join failure is %q", s.Role, s.JoinFailure)
				}
			})
		})
	}
}

func TestAdminCallsAreLoggedWithTheirCaller(t *testing.T) {
	run(t, func(t *testing.T) {
		ca := newAuthority(year)
		g := newGroup(t, 1, ca.replicaConfig)
		operator := g.dialPeerPort(ca.config(ca.issue("ada", year, operatorUnit)))
		observer := g.dialPeerPort(ca.config(ca.issue("bob", year, observerUnit)))
		flooder := g.dialPeerPort(ca.config(ca.issue("eve", year)))
		for range 300 {
			_ = invoke(t, flooder, pb.Admin_Forget_FullMethodName)
		}
		if n := len(g.log.lines("CN=eve")); n < 100 || n > 110 {
			t.Errorf("300 denied calls have %d records, want about 100", n)
		}
		for _, method := range methodsOf(pb.Admin_ServiceDesc) {
			if method == pb.Admin_Status_FullMethodName {
				continue
			}
			_ = invoke(t, operator, method)
			_ = invoke(t, observer, method)
			for _, parts := range [][]string{
				{"admin call started", "CN=ada", "role=operator"},
				{"admin call ended", "CN=ada", "code="},
				{"denied a call", "CN=bob", "role=observer"},
			} {
				if got := g.log.lines(append(parts, "method="+method+" ")...); len(got) != 1 {
					t.Errorf("%s: got %q, want one record with %q", method, got, parts)
				}
			}
		}
		req := &pb.ForgetRequest{Group: g.Group(), Replica: "lost-host"}
		_, _ = pb.NewAdminClient(operator).Forget(t.Context(), req)
		if len(g.log.lines("admin call ended", "CN=ada", "lost-host")) != 1 {
			t.Error("the log lacks the request")
		}
		token := []*pb.MetadataEntry{{Key: "authorization", Values: [][]byte{[]byte("secret")}}}
		_, _ = pb.NewAdminClient(operator).Compare(t.Context(),
			&pb.CompareRequest{Group: g.Group(), Calls: []*pb.ReadCall{{Method: methodWrite, Metadata: token}}})
		if got := g.log.lines("secret"); len(got) > 0 {
			t.Errorf("the log has a token: %q", got)
		}
	})
}

// One method lists, retries and discards dead letters, so only its request tells what was done.
func TestAuditLogHasTheRequestOfAServerStream(t *testing.T) {
	run(t, func(t *testing.T) {
		ca := newAuthority(year)
		g := newGroup(t, 1, ca.replicaConfig)
		admin := pb.NewAdminClient(g.dialPeerPort(ca.config(ca.issue("ada", year, operatorUnit))))
		letters, err := admin.DeadLetters(t.Context(), &pb.DeadLettersRequest{Group: g.Group(),
			Action: pb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD, Key: []byte("order-7")})
		if err != nil {
			t.Fatal(err)
		}
		_, _ = letters.Recv()
		if len(g.log.lines("admin call ended", "CN=ada", "DISCARD", "order-7")) != 1 {
			t.Errorf("the log lacks the request: %q", g.log.lines("admin call"))
		}

		restore, err := admin.RestoreSnapshot(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		_ = restore.Send(&pb.RestoreSnapshotRequest{Group: g.Group(), Chunk: []byte("secret")})
		_, _ = restore.CloseAndRecv()
		if got := g.log.lines("secret"); len(got) > 0 {
			t.Errorf("the log has a part of the state: %q", got)
		}
	})
}

func TestAnonymousCallersCannotFloodTheLog(t *testing.T) {
	run(t, func(t *testing.T) {
		ca := newAuthority(year)
		g := newGroup(t, 1, func(host string) *tls.Config {
			config := ca.replicaConfig(host)
			config.ClientAuth = tls.VerifyClientCertIfGiven
			return config
		})
		before := len(g.log.lines())
		start := time.Now()
		anonymous := g.dialPeerPort(&tls.Config{RootCAs: ca.pool})
		forged := newAuthority(year).replicaConfig("eve")
		forged.RootCAs = ca.pool
		for i := range 50 {
			_ = invoke(t, anonymous, "/understudy.v1.Admin/"+strings.Repeat("x", 100*(50-i)))
			_ = invoke(t, g.dialPeerPort(forged), pb.Admin_Forget_FullMethodName)
		}
		got := g.log.lines()[before:]
		if limit := 2 * (1 + int(time.Since(start).Seconds())); len(got) < 2 || len(got) > limit {
			t.Errorf("got %d records, want 2 to %d: %q", len(got), limit, got)
		}
		if slices.ContainsFunc(got, func(line string) bool { return len(line) > 1024 }) {
			t.Errorf("a record is too long: %q", got)
		}
	})
}

func TestConnectionEndsWhenItsCertificateExpires(t *testing.T) {
	run(t, func(t *testing.T) {
		ca := newAuthority(year)
		g := newGroup(t, 1, ca.replicaConfig)
		admin := pb.NewAdminClient(g.dialPeerPort(ca.config(ca.issue("ada", 5*time.Second, operatorUnit))))
		if _, err := admin.Status(t.Context(), &pb.StatusRequest{Group: g.Group()}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(6 * time.Second)
		if _, err := admin.Status(t.Context(), &pb.StatusRequest{Group: g.Group()}); err == nil {
			t.Error("the connection has outlived its certificate")
		}
	})
}

func TestRenewedCertificatesCauseNoFailover(t *testing.T) {
	run(t, func(t *testing.T) {
		const lifetime = 4 * time.Second
		ca := newAuthority(year)
		g := newGroup(t, 3, func(host string) *tls.Config {
			return ca.renewing(func() *tls.Certificate { return ca.issue(host, lifetime, replicaUnit) })
		}, replica.WithStockClients(), replica.WithPrincipal(func(context.Context) string { return "" }))
		events := g.Replica(0).Status().Events
		conns := []*grpc.ClientConn{g.Dial("client"), g.DialStock("stock", []int{1})}
		for start := time.Now(); time.Since(start) < 4*lifetime; time.Sleep(100 * time.Millisecond) {
			if time.Since(start) > 2*lifetime { // the primary's lease now depends on the peer connections
				for i := range 3 {
					g.Link(i).Partition()
				}
			}
			for _, conn := range conns {
				if err := invoke(t, conn, methodWrite); err != nil {
					t.Fatal(err)
				}
			}
		}
		if got := g.Replica(0).Status().Events; len(got) != len(events) {
			t.Errorf("the membership changed: %+v", got[len(events):])
		}
		if len(g.log.lines("closing a peer connection", "expired")) == 0 {
			t.Error("no connection was closed")
		}
	})
}
