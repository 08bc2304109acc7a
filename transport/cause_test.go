package transport_test

import (
	"context"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/fakestore"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/transport"
)

// staticElection is an Election with a fixed list of replicas.
type staticElection struct {
	election.Election
	replicas []election.Replica
}

func (l staticElection) Read(context.Context) (election.State, error) {
	primary := l.replicas[0].Member
	return election.State{
		Revision: 1, Group: election.Group{ID: groupID, ClientProtocol: wire.ClientProtocol()}, Primary: primary,
		Epoch: 1, InSync: []election.Member{primary}, Replicas: l.replicas,
	}, nil
}

func (l staticElection) Watch(ctx context.Context) <-chan election.State {
	out := make(chan election.State, 1)
	view, _ := l.Read(ctx)
	out <- view
	context.AfterFunc(ctx, func() { close(out) })
	return out
}

// The test uses real TCP connections to get realistic errors.
func TestErrorListsDialFailureOfEachReplica(t *testing.T) {
	t.Parallel()
	tls := httptest.NewUnstartedServer(http.NotFoundHandler()) // with an untrusted certificate
	tls.EnableHTTP2 = true
	tls.Config.ErrorLog = log.New(io.Discard, "", 0)
	tls.StartTLS()
	t.Cleanup(tls.Close)
	closed, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	_ = closed.Close()
	for name, tt := range map[string]struct {
		creds credentials.TransportCredentials
		addrs map[string]string // expected error text by address
	}{
		"TLS": {credentials.NewTLS(nil),
			map[string]string{tls.Listener.Addr().String(): "x509", closed.Addr().String(): "connection refused"}},
		"plaintext": {insecure.NewCredentials(),
			map[string]string{closed.Addr().String(): "connection refused", "unknown.invalid:1": "no such host"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var l staticElection
			for addr := range tt.addrs {
				l.replicas = append(l.replicas,
					election.Replica{Member: election.Member{Name: strings.ReplaceAll(addr, ".", "-"), Incarnation: 1},
						Addr: addr})
			}
			conn, err := grpc.NewClient(target, append(transport.DialOptions(transport.WithStore(fakestore.Of(l))),
				grpc.WithTransportCredentials(tt.creds))...)
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			var missing []string
			for range 10 { // dialing may take longer than one call's timeout
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				_, err = callEcho(ctx, conn, "hello")
				cancel()
				missing = nil
				for addr, words := range tt.addrs {
					parts := strings.Split(status.Convert(err).Message(), "; ")
					if !slices.ContainsFunc(parts, func(part string) bool {
						return strings.Contains(part, addr) && strings.Contains(part, words)
					}) {
						missing = append(missing, addr+": "+words)
					}
				}
				if missing == nil {
					break
				}
			}
			wantStatus(t, err, codes.DeadlineExceeded, "nothing was sent")
			if missing != nil {
				t.Errorf("error %v does not contain %q", err, missing)
			}
		})
	}
}

// A call fails immediately if every replica rejects the client, but waits if one replica's error
// may be temporary.
func TestCallFailsFastWhenAllReplicasRejectClient(t *testing.T) {
	t.Parallel()
	runInFakeTime(t, func(t *testing.T, ctx context.Context) {
		refuse := map[string]error{
			"a": status.Error(codes.PermissionDenied, "access denied"),
			"b": status.Error(codes.Unauthenticated, "no credentials"),
		}
		c := newCluster(t, "a", "b")
		c.hello = func(s *stream, _ *pb.Hello) bool {
			var err error
			c.set(func() { err = refuse[s.replica.member.Name] })
			if err != nil {
				s.kill(err)
			}
			return err != nil
		}
		conn := c.dial()
		start := time.Now()
		for range 3 {
			_, err := callEcho(ctx, conn, "hello")
			if code := status.Code(err); code != codes.PermissionDenied && code != codes.Unauthenticated ||
				!strings.Contains(err.Error(), "every replica rejects this client; nothing was sent") {
				t.Errorf("got %v, want a rejection by every replica", err)
			}
		}
		if took := time.Since(start); took > 100*time.Millisecond {
			t.Errorf("calls took %v, want at most 100ms", took)
		}
		c.set(func() { refuse["a"] = status.Error(codes.Unavailable, "overloaded") })
		time.Sleep(2 * time.Second) // fake time; lets the streams reconnect
		short, cancel := context.WithTimeout(ctx, time.Second)
		_, err := callEcho(short, conn, "hello")
		cancel()
		wantStatus(t, err, codes.DeadlineExceeded, "overloaded", "no credentials")
		c.set(func() { clear(refuse) })
		wantReply(t, "hello from a", <-callEchoAsync(ctx, conn, "hello"))
	})
}

func TestMissingDialOptionsAreReported(t *testing.T) {
	t.Parallel()
	conn, err := grpc.NewClient(target, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err == nil {
		defer conn.Close()
		_, err = callEcho(t.Context(), conn, "hello")
	}
	if err == nil || !strings.Contains(err.Error(), "interceptor.DialOptions()") {
		t.Errorf("got %v, want an error that names interceptor.DialOptions", err)
	}
}

func TestUnreachableEtcdIsReportedWithCause(t *testing.T) {
	t.Parallel()
	closed, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	_ = closed.Close()
	conn, err := grpc.NewClient("replicated://"+closed.Addr().String()+"/greeter",
		append(transport.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err = callEcho(ctx, conn, "hello")
	wantStatus(t, err, codes.DeadlineExceeded, "nothing was sent",
		"etcd at "+closed.Addr().String(), "connection refused")
}
