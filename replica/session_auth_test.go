package replica_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const credentialLifetime = 45 * time.Second

// freshToken is a per-RPC credential that names the time of its issue.
type freshToken struct{ token }

func (freshToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": time.Now().Format(time.RFC3339)}, nil
}

// handshakeTime stands for a client certificate that is issued for each connection.
type handshakeTime struct{ statsRecorder }

type issuedKey struct{}

func (*handshakeTime) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	return context.WithValue(ctx, issuedKey{}, time.Now())
}

// checkExpiry checks the token, or else the connection's certificate.
func checkExpiry(ctx context.Context) error {
	issued, _ := ctx.Value(issuedKey{}).(time.Time)
	if values := metadata.ValueFromIncomingContext(ctx, "authorization"); len(values) > 0 {
		issued, _ = time.Parse(time.RFC3339, values[0])
	}
	if time.Since(issued) > credentialLifetime {
		return status.Error(codes.Unauthenticated, "expired")
	}
	return nil
}

func TestRotatingCredentialsKeepSessionAndFailNoCall(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	for name, credential := range map[string]grpc.DialOption{
		"token": grpc.WithPerRPCCredentials(freshToken{}), "certificate": grpc.EmptyDialOption{},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var sessions sync.Map
				var expiries atomic.Int32
				recordSession := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (
					any, error,
				) {
					var h wire.Header
					if h.FromMetadata(metadata.ValueFromIncomingContext(ctx, wire.HeaderKey)) == nil {
						sessions.Store(h.Session, true)
					}
					return next(ctx, req)
				}
				c := startPings(t, nil,
					understudytest.ServerOptions(grpc.StatsHandler(new(handshakeTime)),
						grpc.ChainUnaryInterceptor(recordSession)),
					understudytest.ReplicaOptions(replica.WithSessionAuth(func(ctx context.Context) error {
						err := checkExpiry(ctx)
						if err != nil {
							expiries.Add(1)
						}
						return err
					})))
				conn := c.Dial("client", credential)
				var values []string
				for start := time.Now(); time.Since(start) < 130*time.Second; {
					values = append(values, fmt.Sprint(len(values)))
					mustSend(t, conn, values[len(values)-1])
					if (time.Since(start)+time.Second/2)%time.Minute > time.Second { // call densely around each expiry
						time.Sleep(400 * time.Millisecond)
					}
				}
				n := 0
				for range sessions.Range {
					n++
				}
				if n != 1 || expiries.Load() < 6 {
					t.Errorf("got %d sessions and %d expiries, want 1 and two per replica", n, expiries.Load())
				}
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), values...)
			})
		})
	}
}

// The session stream's token expires long before the tokens of the calls that the stream carries.
func TestRenewedTokensFailNoMultiplexedCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var expiries atomic.Int32
		checkSession := func(ctx context.Context) error {
			err := checkExpiry(ctx)
			if err != nil {
				expiries.Add(1)
			}
			return err
		}
		checkCall := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if err := checkExpiry(ctx); err != nil {
				return nil, err
			}
			return next(ctx, req)
		}
		c := startPings(t, nil, understudytest.Load(fakeload.Busy),
			understudytest.ServerOptions(grpc.ChainUnaryInterceptor(checkCall)),
			understudytest.ReplicaOptions(replica.WithSessionAuth(checkSession)))

		conn := c.Dial("client", grpc.WithPerRPCCredentials(freshToken{}))
		var values []string
		for start := time.Now(); time.Since(start) < 70*time.Second; {
			values = append(values, fmt.Sprint(len(values)))
			mustSend(t, conn, values[len(values)-1])
			if (time.Since(start)+time.Second/10)%time.Minute > time.Second/5 { // call densely around the expiry
				time.Sleep(100 * time.Millisecond)
			}
		}

		if n := int(c.Replica(0).Status().Multiplexed); n < len(values)/2 || expiries.Load() < 3 {
			t.Errorf("%d of %d calls were multiplexed, with %d expiries; want most, and one expiry per replica",
				n, len(values), expiries.Load())
		}
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), values...)
	})
}

// The client keeps all its streams open, and calls with the session's token.
func TestExpiredCredentialsEndAllAccess(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var expired atomic.Bool
		env := newHostileEnv(t, understudytest.ReplicaOptions(replica.WithSessionAuth(func(ctx context.Context) error {
			if expired.Load() && peerHost(ctx) == "hostile" {
				<-ctx.Done() // an authentication service that does not answer grants nothing
				return ctx.Err()
			}
			return nil
		})))
		backup := env.attachOwn(1)
		reserve := env.open(0)
		view, err := pb.NewConnectionClient(env.conns[1]).View(t.Context())
		if err == nil {
			err = view.Send(&pb.ViewRequest{Group: env.c.Group()})
		}
		if err != nil {
			t.Fatal(err)
		}
		env.mustWrite(1, "valid")
		expired.Store(true)
		time.Sleep(45 * time.Second)
		sendAttach(t, reserve, &pb.AttachRequest{Hello: &pb.Hello{ClientProtocol: wire.ClientProtocol(),
			Nonce: env.nonce, Session: env.session, Group: env.group}})
		for name, st := range map[string]stream{"primary": env.attached, "backup": backup, "reserve": reserve} {
			wantStreamError(t, name, st, codes.Unavailable, "credentials")
		}
		for start := time.Now(); err == nil && time.Since(start) < time.Minute; {
			_, err = view.Recv()
		}
		wantStatus(t, "the view", err, codes.Unavailable, "credentials")
		for seqNum := range uint64(7) { // calls must not keep the session alive
			time.Sleep(5 * time.Second)
			_, err = env.call(0, env.header(seqNum+2), "late")
		}
		wantStatus(t, "the last call", err, codes.FailedPrecondition, "session is unknown")
	})
}

// The connection stays open, but a client without a session stream counts as disconnected.
func TestExpiredTokenEndsOrderedStreamsAfterThreeToFourSeconds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var expired atomic.Bool
		rejected := make(chan struct{})
		reportRejection := sync.OnceFunc(func() { close(rejected) })
		checkSession := func(context.Context) error {
			if !expired.Load() {
				return nil
			}
			reportRejection()
			return status.Error(codes.Unauthenticated, "expired")
		}
		c := startPings(t, nil, understudytest.ReplicaOptions(replica.WithSessionAuth(checkSession)))
		wantHandlers := func(when string, want int64) {
			for i := range 3 {
				if got := c.State(i).(*ping).streams.Load(); got != want {
					t.Errorf("%s, replica %d runs %d handlers, want %d", when, i, got, want)
				}
			}
		}

		opened := time.Now()
		openPingStream(t.Context(), t, c)

		expired.Store(true)
		<-rejected
		if got := time.Since(opened).Round(time.Second); got != 30*time.Second {
			t.Errorf("the token was checked again after %v, want 30s", got)
		}
		time.Sleep(2900 * time.Millisecond)
		wantHandlers("2.9 s after the rejection", 1)
		time.Sleep(1100 * time.Millisecond)
		wantHandlers("4 s after the rejection", 0)
	})
}

// The final status of an aborted stream waits for a tick, which an expired session never sends.
func TestCallerLearnsThatItsOrderedStreamEndedWithItsSession(t *testing.T) {
	t.Parallel()
	for name, renewal := range map[string]time.Duration{"renewed too late": time.Minute, "never renewed": time.Hour} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var expired atomic.Bool
				checkSession := func(context.Context) error {
					if expired.Load() {
						return status.Error(codes.Unauthenticated, "expired")
					}
					return nil
				}
				c := startPings(t, nil, understudytest.ReplicaOptions(replica.WithSessionAuth(checkSession)))

				ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
				defer cancel()
				stream := openPingStream(ctx, t, c)
				expired.Store(true)
				start := time.Now()
				defer time.AfterFunc(30*time.Second+renewal, func() { expired.Store(false) }).Stop()

				// The next check comes after 30 s, and the session expires 30 s later.
				_, err := stream.Recv()
				if took := time.Since(start); status.Code(err) != codes.Unknown || took > 65*time.Second {
					t.Errorf("Recv returned %v after %v, want Unknown after about a minute", err, took)
				}
			})
		})
	}
}

// openPingStream returns a stream whose handler has answered a message.
func openPingStream(ctx context.Context, t *testing.T, c *understudytest.Cluster) testpb.TestService_PingStreamClient {
	t.Helper()
	stream, err := testpb.NewTestServiceClient(c.Dial("client")).PingStream(ctx)
	if err == nil {
		err = stream.Send(new(testpb.PingStreamRequest))
	}
	if err == nil {
		_, err = stream.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	return stream
}
