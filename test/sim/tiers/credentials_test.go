package tiers

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// dialAsHost gives each replica a principal of its own, which is a mistake.
func dialAsHost(p *understudytest.Process, service string) *grpc.ClientConn {
	p.ClientOptions = []transport.Option{transport.WithPrincipal(func(context.Context) string { return p.Host })}
	return p.Dial(service, grpc.WithPerRPCCredentials(perRPC{"user": p.Host}))
}

const samePrincipal = "all replicas of the calling group the same principal"

func TestRetryUnderAnotherPrincipalNamesTheCause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, 3, dialAsHost)
		conn := p.front.Dial("client")
		mustCall(t, conn, "AddThere", "a")

		p.front.Network().Partition(simnet.Link{From: "back-replica0", To: "replica0"})
		result := make(chan error)
		go func() {
			_, err := call(t.Context(), conn, "AddThere", "a")
			result <- err
		}()
		awaitCount(t, p.back, "a", 2)
		p.front.Kill(0)

		err := <-result
		if status.Code(err) != codes.Unknown {
			t.Errorf("got %v, want Unknown", err)
		}
		wantMentions(t, fmt.Sprint(err), "another principal", samePrincipal)
		wantMentions(t, p.log.String(), `level=WARN msg="retry differs from the first attempt of its call`)
		if n := mustCall(t, conn, "AddThere", "a"); n != 3 {
			t.Errorf("the third call has the count %d", n)
		}
	})
}

func TestOutboxUnderAnotherPrincipalNamesTheCause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, 3, dialAsHost)
		p.partition("replica0", "back-replica0")
		mustCall(t, p.front.Dial("client"), "PostThere", "a")

		p.front.Kill(0)
		await(t, "a warning", func() bool { return strings.Contains(p.log.String(), samePrincipal) })
	})
}

const token = "Bearer s3cr3t"

func addToken(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, next grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	ctx = metadata.AppendToOutgoingContext(ctx, "Authorization", token)
	return next(ctx, method, req, reply, conn, opts...)
}

// renewToken is a server interceptor that returns a token with each reply.
func renewToken(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	md := metadata.Pairs("authorization", token)
	_ = grpc.SetHeader(ctx, md)
	_ = grpc.SetTrailer(ctx, md)
	return next(ctx, req)
}

// recordingJournal copies every record. The archive uploads the same ones.
type recordingJournal struct {
	journal.Journal
	records *buffer
}

func (j recordingJournal) Append(parts ...[]byte) uint64 {
	for _, part := range parts {
		_, _ = j.records.Write(part)
	}
	return j.Journal.Append(parts...)
}

func upload(ctx context.Context, conn *grpc.ClientConn, key string) error {
	s, err := conn.NewStream(ctx, &counterDesc.Streams[0], prefix+"Upload")
	if err != nil {
		return err
	}
	_ = s.SendMsg(&name{Value: key}) // RecvMsg returns the status
	_ = s.CloseSend()
	return s.RecvMsg(new(count))
}

func TestAuthorizationIsNeverStored(t *testing.T) {
	primaryOnly := []replica.Option{replica.WithPrimaryOnly(prefix + "PostThere")}
	for name, tt := range map[string]struct {
		token   grpc.DialOption
		options []replica.Option
		oneWay  codes.Code
	}{
		"credentials":  {grpc.WithPerRPCCredentials(perRPC{"authorization": token}), nil, codes.OK},
		"interceptor":  {grpc.WithUnaryInterceptor(addToken), nil, codes.FailedPrecondition},
		"primary-only": {grpc.WithUnaryInterceptor(addToken), primaryOnly, codes.FailedPrecondition},
	} {
		bubble(t, name, func(t *testing.T) {
			var disks []*fakedisk.Disk
			t.Cleanup(func() { // after the replicas have stopped
				for _, disk := range disks {
					disk.Crash()
				}
			})

			stored := new(buffer)
			p := newPair(t, 3, dialWith(tt.token), understudytest.ReplicaOptions(tt.options...),
				understudytest.ServerOptions(grpc.ChainUnaryInterceptor(renewToken)),
				understudytest.EachReplica(func(string) []replica.Option {
					disk := fakedisk.New(journal.Sync, 0)
					disks = append(disks, disk)
					return []replica.Option{replica.WithJournal(recordingJournal{disk.Open(), stored})}
				}))

			const key = "a key that is stored"
			clients := []*grpc.ClientConn{p.front.Dial("library", tt.token),
				p.front.DialStock("stock", []int{0}, tt.token), p.front.DialStock("stock", []int{1}, tt.token)}
			for i := range 10 * len(clients) { // enough calls for every load mode
				conn := clients[i%len(clients)]
				for _, method := range []string{"Add", "Post", "AddThere", "GetThere"} {
					mustCall(t, conn, method, key)
				}

				ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", token,
					"idempotency-key", fmt.Sprint(i))
				if err := upload(ctx, conn, key); err != nil {
					t.Fatal(err)
				}

				_, err := call(t.Context(), conn, "PostThere", key)
				if status.Code(err) != tt.oneWay {
					t.Fatalf("a handler's one-way call returned %v, want %v", err, tt.oneWay)
				}
				if err != nil {
					wantMentions(t, err.Error(), "authorization", "grpc.WithPerRPCCredentials")
				}
			}

			for _, c := range []*understudytest.Cluster{p.front, p.back} {
				snapshot, err := c.SaveSnapshot()
				if err != nil {
					t.Fatal(err)
				}
				_, _ = stored.Write(snapshot)
			}
			if !strings.Contains(stored.String(), key) {
				t.Fatal("the test cannot read the stored data")
			}
			if strings.Contains(stored.String()+p.log.String(), token) {
				t.Error("a journal, a snapshot or a log has the token")
			}
		})
	}
}
