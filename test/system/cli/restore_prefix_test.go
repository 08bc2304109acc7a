//go:build unix

package cli

import (
	"context"
	"errors"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

const (
	mailSend    = "/test.Mail/Send"
	mailReceive = "/test.Mail/Receive"
)

var mailDesc = testservice.Describe("test.Mail",
	testservice.Unary("Send", (*mail).send).Key("value:{key}/*"),
	testservice.Unary("Receive", (*mail).receive).OneWay().Key("value:{key}/*"))

// An inbox records the calls that a service has received.
type inbox struct {
	isClosed atomic.Bool
	mu       sync.Mutex
	received []string
}

// mail passes each request on to its callees, in one-way calls.
type mail struct {
	*inbox
	callees []*grpc.ClientConn
}

func (m *mail) send(ctx context.Context, req *wrapperspb.StringValue) (_ *emptypb.Empty, err error) {
	for _, callee := range m.callees {
		err = errors.Join(err, callee.Invoke(ctx, mailReceive, req, new(emptypb.Empty)))
	}
	return new(emptypb.Empty), err
}

func (m *mail) receive(_ context.Context, req *wrapperspb.StringValue) (*emptypb.Empty, error) {
	if m.isClosed.Load() {
		return nil, status.Error(codes.Unavailable, "closed")
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.received = append(m.received, req.GetValue())
	return new(emptypb.Empty), nil
}

// await fails the test unless the inbox receives exactly these requests.
func (in *inbox) await(t *testing.T, want ...string) {
	t.Helper()
	for end := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		in.mu.Lock()
		got := slices.Clone(in.received)
		in.mu.Unlock()
		if slices.Equal(got, want) {
			return
		}
		if len(got) >= len(want) || time.Now().After(end) {
			t.Fatalf("received %q, want %q", got, want)
		}
	}
}

func (env *testEnv) dialMail(service string, opts ...grpc.DialOption) *grpc.ClientConn {
	opts = append(opts, grpc.WithTransportCredentials(credentials.NewTLS(env.tls)))
	conn, err := grpc.NewClient("replicated://"+env.etcd.Addr+"/"+service+env.query,
		append(interceptor.DialOptions(transport.WithEtcd(env.tls, "", "")), opts...)...)
	if err != nil {
		env.t.Fatal(err)
	}
	env.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// newSender returns the service test, which calls itself and the service ledger.
func (env *testEnv) newSender(in *inbox, opts ...grpc.DialOption) *mail {
	return &mail{in, []*grpc.ClientConn{env.dialMail("test", opts...), env.dialMail("ledger", opts...)}}
}

// startMail starts the only replica of a group.
func (env *testEnv) startMail(service string, m *mail, opts ...replica.Option) (stop func()) {
	t := env.t
	clients, clientsErr := net.Listen("tcp", "127.0.0.1:0")
	peers, peersErr := net.Listen("tcp", "127.0.0.1:0")
	creds := credentials.NewTLS(env.tls)
	r, err := replica.New(t.Context(), "etcd://"+env.etcd.Addr+"/"+service+env.query, replica.Tables(),
		append(opts, replica.WithName("a"), replica.WithEtcd(env.tls, "", ""), replica.WithCallees(m.callees...),
			replica.WithPeerListener(peers, creds, creds), replica.WithDeterministic())...)
	if err := errors.Join(clientsErr, peersErr, err); err != nil {
		t.Fatal(err)
	}

	s := grpc.NewServer(append(interceptor.ServerOptions(r), grpc.Creds(creds))...)
	r.Registrar(s).RegisterService(&mailDesc, m)
	var serving sync.WaitGroup
	serving.Go(func() { _ = r.Serve(context.Background(), s, clients) })
	stop = sync.OnceFunc(func() {
		gone, cancel := context.WithCancel(context.Background())
		cancel()
		_ = r.Stop(gone) // the canceled context skips the handover
		serving.Wait()
	})
	t.Cleanup(stop)
	return stop
}

func (env *testEnv) sendMail(texts ...string) {
	env.t.Helper()
	conn := env.dialMail("test")
	ctx, cancel := context.WithTimeout(env.t.Context(), time.Minute)
	defer cancel()
	for _, text := range texts {
		if err := conn.Invoke(ctx, mailSend, wrapperspb.String(text), new(emptypb.Empty)); err != nil {
			env.t.Fatal(err)
		}
	}
}

// A stored call names its target with the prefix that the group had then.
func TestRestoreUnderAnotherPrefixDeliversTheOutbox(t *testing.T) {
	env := newTestEnv(t)
	env.setEnv()
	own := new(inbox)
	ledger := new(inbox)
	own.isClosed.Store(true)
	offline := grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return nil, net.ErrClosed })

	env.query = "?prefix=/old/"
	t.Setenv("UNDERSTUDY_ETCD_PREFIX", "/old/")
	stopLedger := env.startMail("ledger", &mail{inbox: ledger})
	stop := env.startMail("test", env.newSender(own, offline))
	env.sendMail("ann/1", "ann/2", "bob/1", "cy/1")
	file := filepath.Join(t.TempDir(), "test.snap")
	wantOutput(t, exitOK, `checksum`, "snapshot", "save", "test", file)
	stop()
	stopLedger()

	env.query = "?prefix=/drill/"
	t.Setenv("UNDERSTUDY_ETCD_PREFIX", "/drill/")
	env.startMail("ledger", &mail{inbox: ledger})
	env.startMail("test", env.newSender(own), replica.WithoutBootstrap())
	waitForOutput(t, `a is the primary`, "snapshot", "restore", "test", file)

	// The new call to the own service queues behind the restored ones.
	env.sendMail("ann/3")
	own.isClosed.Store(false)
	own.await(t, "ann/1", "ann/2", "bob/1", "cy/1", "ann/3")

	// Those to another service may have been sent, and so wait for an operator.
	ledger.await(t, "ann/3")
	wantOutput(t, exitOK, `ann / .*ann / `, "dead-letters", "retry", "test", "--key", "ann")
	ledger.await(t, "ann/3", "ann/1", "ann/2")
	wantOutput(t, exitOK, `bob / `, "dead-letters", "discard", "test", "--key", "bob")

	env.startMail("test", env.newSender(own), replica.WithShard("two"))
	waitForOutput(t, `a +primary`, "status", "test.two")
	wantOutput(t, exitOK, ``, "shards", "init", "test", "--yes")
	wantOutput(t, exitOK, ``, "shards", "move", "test", "test.two", "--key", "cy")
	wantOutput(t, exitOK, `test.two .*cy / `, "dead-letters", "retry", "test", "--all")
	ledger.await(t, "ann/3", "ann/1", "ann/2", "cy/1")
}

func TestCalleesThatDifferOnlyInTheirPrefixAreRefused(t *testing.T) {
	env := newTestEnv(t)
	var callees []*grpc.ClientConn
	for _, env.query = range []string{"?prefix=/eu/", "?prefix=/us/"} {
		callees = append(callees, env.dialMail("ledger"))
	}

	_, err := replica.New(t.Context(), "etcd://"+env.etcd.Addr+"/test", replica.Tables(),
		replica.WithDeterministic(), replica.WithCallees(callees...))
	if err == nil || !strings.Contains(err.Error(), `two called groups are named "ledger"`) {
		t.Errorf("New has returned %v", err)
	}
}
