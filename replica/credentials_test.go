package replica_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests cover multiplexed calls with per-RPC credentials. The differential suite compares
// their results with gRPC's.

// contextToken is a credential that finds each call's token in its context. A session stream, and
// any other call without one, gets the token "connection". An empty token is omitted.
type contextToken struct{ token }

type tokenKey struct{}

func withTokenFunc(ctx context.Context, f func() (string, error)) context.Context {
	return context.WithValue(ctx, tokenKey{}, f)
}

func withToken(ctx context.Context, token string) context.Context {
	return withTokenFunc(ctx, func() (string, error) { return token, nil })
}

func (contextToken) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	f, ok := ctx.Value(tokenKey{}).(func() (string, error))
	if !ok {
		return map[string]string{"authorization": "connection"}, nil
	}
	token, err := f()
	if token == "" {
		return nil, err
	}
	return map[string]string{"authorization": token}, err
}

// checkPingToken is a server interceptor that accepts the Ping "USER/N" only with the token
// "secret of USER". Other Pings pass.
func checkPingToken(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	user, _, hasUser := strings.Cut(req.(*testpb.PingRequest).GetValue(), "/")
	got := metadata.ValueFromIncomingContext(ctx, "authorization")
	if hasUser && !slices.Equal(got, []string{"secret of " + user}) {
		return nil, status.Errorf(codes.Unauthenticated, "%s has the tokens %q", user, got)
	}
	return next(ctx, req)
}

var checksPingTokens = understudytest.ServerOptions(grpc.ChainUnaryInterceptor(checkPingToken))

// callAsUsers makes concurrent calls with the tokens of four users until d has passed, and returns
// their values. Neighbors in a batch sometimes have the same token, and sometimes not.
func callAsUsers(t *testing.T, conn *grpc.ClientConn, d time.Duration, opts ...grpc.CallOption) (values []string) {
	var mu sync.Mutex
	var callers sync.WaitGroup
	end := time.Now().Add(d)
	for i := range 12 {
		callers.Go(func() {
			user := fmt.Sprint("user", i%4)
			for n := 0; time.Now().Before(end); n++ {
				value := fmt.Sprint(user, "/", i, ".", n, " until ", end.UnixNano())
				if _, err := send(withToken(t.Context(), "secret of "+user), conn, value, opts...); err != nil {
					t.Errorf("%s: %v", value, err)
					return
				}
				mu.Lock()
				values = append(values, value)
				mu.Unlock()
				time.Sleep(5 * time.Millisecond)
			}
		})
	}
	callers.Wait()
	return values
}

func TestConcurrentCallsKeepTheirTokensThroughFaults(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		dial grpc.DialOption
		call grpc.CallOption
	}{
		"dial option": {grpc.WithPerRPCCredentials(contextToken{}), grpc.WaitForReady(true)},
		"call option": {grpc.EmptyDialOption{}, grpc.PerRPCCredentials(contextToken{})},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := startPings(t, nil, understudytest.Load(fakeload.Busy), checksPingTokens)
				conn := c.Dial("client", tt.dial)
				var values []string
				for _, fault := range []func(*understudytest.Cluster){breakConnection, killPrimary} {
					var callers sync.WaitGroup
					callers.Go(func() {
						values = append(values, callAsUsers(t, conn, 200*time.Millisecond, tt.call)...)
					})

					time.Sleep(50 * time.Millisecond) // in fake time, so that the fault hits calls in flight
					fault(c)
					callers.Wait()
				}

				c.AwaitInSync(2)
				values = append(values, callAsUsers(t, conn, 50*time.Millisecond, tt.call)...)
				if n := c.Replica(c.Primary()).Status().Multiplexed; n == 0 {
					t.Error("the new primary has served no multiplexed call")
				}
				wantExecutedOnce(t, agreedTurns(t, c, 1, 2), values...)
			})
		})
	}
}

func TestBlockingCredentialsDelayOnlyTheirCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newMuxEnv(t, nil, checksPingTokens)
		conn := s.dial(t, grpc.WithPerRPCCredentials(contextToken{}))
		release := make(chan struct{})
		var blocked sync.WaitGroup
		blocked.Go(func() {
			ctx := withTokenFunc(t.Context(), func() (string, error) {
				<-release
				return "secret of ada", nil
			})
			if _, err := send(ctx, conn, "ada/1"); err != nil {
				t.Error(err)
			}
		})
		synctest.Wait()

		values := callAsUsers(t, conn, 20*time.Millisecond)
		close(release)
		blocked.Wait()
		if n := int(s.c.Replica(0).Status().Multiplexed); n != len(values)+1 {
			t.Errorf("%d calls were multiplexed, want all %d", n, len(values)+1)
		}
	})
}

func TestBlockingCredentialsDoNotDelayOneWayCaller(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := way{method: vaultPost, load: fakeload.Busy}
		e := newWayEnv(t, w, policy{client: []grpc.DialOption{grpc.WithPerRPCCredentials(contextToken{})}})
		release := make(chan struct{})
		ctx := withTokenFunc(asUser(t, "ada"), func() (string, error) {
			<-release
			return "late", nil
		})

		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		if err := e.conn.Invoke(ctx, vaultPost, wrapperspb.String("x"), new(emptypb.Empty)); err != nil {
			t.Error(err)
		}
		close(release)
		e.wantReply(outcome{err: transport.Flush(ctx, e.conn)}, "")
	})
}

// Credentials may count their uses, or hide a failure that does not recur.
func TestCredentialsAreAskedOncePerMultiplexedCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newMuxEnv(t, nil)
		conn := s.dial(t, grpc.WithPerRPCCredentials(contextToken{}))
		for code, failure := range map[codes.Code]error{codes.OK: nil, codes.Unauthenticated: errors.New("no token")} {
			asked := 0
			_, err := send(withTokenFunc(t.Context(), func() (string, error) {
				asked++
				return "x", failure
			}), conn, "value")

			if status.Code(err) != code || asked != 1 {
				t.Errorf("got %v after %d requests for a token, want %v after one", err, asked, code)
			}
			if seen := s.calls.pings(); !slices.Equal(seen, []codes.Code{code}) {
				t.Errorf("the stats handler saw %v, want %v", seen, code)
			}
		}
	})
}

// The token could be bound to the connection for which it was fetched.
func TestTokenIsNotSentOnAnotherConnection(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newMuxEnv(t, nil, checksPingTokens)
		conn := s.dial(t, grpc.WithPerRPCCredentials(contextToken{}))
		replace := sync.OnceFunc(func() {
			s.c.Kill(0)
			mustSend(t, conn, "takeover")
			mustSend(t, conn, "grant")
		})

		tokens := []string{"for the old primary", "secret of ada"}
		ctx := withTokenFunc(t.Context(), func() (string, error) {
			token := tokens[0]
			tokens = tokens[1:]
			replace()
			return token, nil
		})
		if _, err := send(ctx, conn, "ada/1"); err != nil {
			t.Error(err)
		}
	})
}

// withStreamHeader adds a header with the value "stream's" to every stream but those of the method
// skip, which may be empty.
func withStreamHeader(key, skip string) grpc.DialOption {
	return grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc,
		conn *grpc.ClientConn, method string, next grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		if method != skip {
			ctx = metadata.AppendToOutgoingContext(ctx, key, "stream's")
		}
		return next(ctx, desc, conn, method, opts...)
	})
}

// The stream interceptor stands for a proxy that the addresses do not reveal.
func TestPrimaryChecksCallsAgainstStreamMetadata(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		key          string
		values       []string // of the call; the stream has "stream's"
		mayMultiplex bool
	}{
		"another token":          {"authorization", []string{"call's"}, true},
		"the stream's value":     {"x-user", []string{"stream's"}, true},
		"another value":          {"x-user", []string{"call's"}, false},
		"an additional value":    {"x-user", []string{"call's", "stream's"}, false},
		"a proxy's key":          {"x-real-ip", []string{"stream's"}, false},
		"a proxy's key's prefix": {"x-forwarded-client-cert", []string{"stream's"}, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newMuxEnv(t, nil)
				conn := s.dial(t, withStreamHeader(tt.key, ""))

				withKey := metadata.NewOutgoingContext(t.Context(), metadata.MD{tt.key: tt.values})
				var got []bool
				for i, ctx := range []context.Context{withKey, t.Context(), withKey, withKey} {
					before := s.c.Replica(0).Status().Multiplexed
					if _, err := send(ctx, conn, fmt.Sprint(i)); err != nil {
						t.Fatal(err)
					}
					got = append(got, s.c.Replica(0).Status().Multiplexed > before)
				}
				if want := []bool{tt.mayMultiplex, false, false, false}; !slices.Equal(got, want) {
					t.Errorf("multiplexed: got %v, want %v", got, want)
				}
			})
		})
	}
}

// A header that differs for each call does not prevent multiplexing if the session stream lacks it.
func TestTracingHeaderIsMultiplexedIfSessionStreamLacksIt(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		skip string
		want int
	}{
		"on every stream": {skip: "", want: 0},
		"not on Attach":   {skip: pb.Connection_Attach_FullMethodName, want: 3},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newMuxEnv(t, nil)
				conn := s.dial(t, withStreamHeader("b3", tt.skip))

				before := s.c.Replica(0).Status().Multiplexed
				for _, span := range []string{"1", "2", "3"} {
					ctx := metadata.AppendToOutgoingContext(t.Context(), "b3", span)
					if _, err := send(ctx, conn, span); err != nil {
						t.Fatal(err)
					}
				}

				if got := int(s.c.Replica(0).Status().Multiplexed - before); got != tt.want {
					t.Errorf("%d calls were multiplexed, want %d", got, tt.want)
				}
			})
		})
	}
}

func TestCallCannotReferToCredentialsOfEarlierMessage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		env := newHostileEnv(t, understudytest.Load(fakeload.Busy))
		env.obtainGrant()
		token := &pb.Credentials{Entries: wire.MetadataToProto(metadata.Pairs("token", "x"))}
		sendAttach(t, env.attached, &pb.AttachRequest{CallEpoch: env.epoch, Credentials: []*pb.Credentials{token}})

		sendAttach(t, env.attached, &pb.AttachRequest{CallEpoch: env.epoch, Frames: []*pb.Frame{env.frame(2, "x")},
			Metadata: []*pb.CallMetadata{{CallId: 2, Credentials: 1}}})
		wantStreamError(t, "the stream", env.attached, codes.InvalidArgument, "credentials")
	})
}

// transcript collects bytes from several goroutines.
type transcript struct {
	mu  sync.Mutex
	all bytes.Buffer
}

func (r *transcript) Write(b []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.all.Write(b)
}

func (r *transcript) contains(text string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return bytes.Contains(r.all.Bytes(), []byte(text))
}

// recordedConn copies the bytes of both directions to a transcript.
type recordedConn struct {
	net.Conn
	to *transcript
}

func (c recordedConn) Write(b []byte) (int, error) {
	_, _ = c.to.Write(b)
	return c.Conn.Write(b)
}

func (c recordedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	_, _ = c.to.Write(b[:n])
	return n, err
}

// recordedJournal copies its records to a transcript.
type recordedJournal struct {
	journal.Journal
	to *transcript
}

func (j recordedJournal) Append(parts ...[]byte) uint64 {
	_, _ = j.to.Write(bytes.Join(parts, nil))
	return j.Journal.Append(parts...)
}

// An archive holds only a journal's records and checkpoints, so it has no token either.
func TestTokensReachOnlyThePrimary(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var toPrimary, toBackups, peers, journals, snapshot, logs transcript
		var started atomic.Pointer[understudytest.Cluster]
		dial := func(ctx context.Context, from, addr string, to *transcript) (net.Conn, error) {
			conn, err := started.Load().Network().Dialer(from)(ctx, addr)
			return recordedConn{conn, to}, err
		}
		var disks []*fakedisk.Disk
		t.Cleanup(func() { // runs after the cluster has stopped
			for _, disk := range disks {
				disk.Crash()
			}
		})
		record := understudytest.EachReplica(func(host string) []replica.Option {
			disk := fakedisk.New(journal.Sync, 0)
			disks = append(disks, disk)
			opts := []replica.Option{replica.WithJournal(recordedJournal{disk.Open(), &journals})}
			if started.Load() == nil {
				return opts
			}
			return append(opts, replica.WithPeerDialer(func(ctx context.Context, addr string) (net.Conn, error) {
				return dial(ctx, host, addr, &peers)
			}))
		})
		log := slog.New(slog.NewTextHandler(&logs, &slog.HandlerOptions{Level: slog.LevelDebug}))
		c := startPings(t, nil, understudytest.Load(fakeload.Busy), checksPingTokens, record,
			understudytest.Logger(log))

		// The network exists only now, so the replicas must restart to record their connections.
		started.Store(c)
		for i := range 3 {
			c.Stop(i)
			c.Start(i)
			c.AwaitInSync(3)
		}
		primary := fmt.Sprint("replica", c.Primary(), ":")
		conn := c.Dial("client", grpc.WithPerRPCCredentials(contextToken{}),
			grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
				if strings.HasPrefix(addr, primary) {
					return dial(ctx, "client", addr, &toPrimary)
				}
				return dial(ctx, "client", addr, &toBackups)
			}))

		callAsUsers(t, conn, 50*time.Millisecond)
		c.AwaitExecuted()
		saved, err := c.SaveSnapshot()
		if err != nil {
			t.Fatal(err)
		}
		_, _ = snapshot.Write(saved)

		if !toPrimary.contains("secret of") || !peers.contains("user1/") || !journals.contains("user1/") {
			t.Error("the transcripts lack the calls")
		}
		for name, r := range map[string]*transcript{
			"backups": &toBackups, "peers": &peers, "journals": &journals, "snapshot": &snapshot, "logs": &logs,
		} {
			if r.contains("secret of") {
				t.Errorf("a token has reached the %s", name)
			}
		}
	})
}
