package replica_test

import (
	"context"
	"fmt"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// empty is a Snapshotter with no state.
type empty struct{}

func (empty) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}

func (empty) Restore(io.Reader) error { return nil }

// A session must expire even if its client disconnects before it receives the Welcome.
func TestSessionAbandonedDuringHandshakeExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, func(grpc.ServiceRegistrar) replica.Snapshotter { return empty{} })
		conn, err := grpc.NewClient("passthrough:///replica0:1", grpc.WithContextDialer(c.Network().Dialer("client")),
			grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		conn.Connect()
		time.Sleep(5 * time.Millisecond)
		for i := range 20 {
			ctx, cancel := context.WithCancel(t.Context())
			stream, err := pb.NewConnectionClient(conn).Attach(ctx)
			if err != nil {
				t.Fatal(err)
			}
			hello := &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: append(make([]byte, 15), byte(i))}
			if err := stream.Send(&pb.AttachRequest{Hello: hello}); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Duration(10*i) * time.Microsecond)
			cancel()
			time.Sleep(time.Millisecond)
		}
		opened := c.Replica(0).Sessions()
		if opened == 0 {
			t.Fatal("test setup opened no session")
		}
		time.Sleep(40 * time.Second)
		if left := c.Replica(0).Sessions(); left != 0 {
			t.Errorf("primary: opened %d sessions, and %d did not expire", opened, left)
		}
		if left := c.Replica(1).Sessions(); left != 0 {
			t.Errorf("backup: opened %d sessions, and %d did not expire", opened, left)
		}
	})
}

// sessionEnv opens raw session streams to a group of two. Replica 0 is the initial primary.
type sessionEnv struct {
	t *testing.T
	c *understudytest.Cluster
}

func newSessionEnv(t *testing.T) *sessionEnv {
	return &sessionEnv{t, newReflected(t, 2, registerRecorder, understudytest.Logger(verbose))}
}

// attach sends a Hello to replica i without waiting for the Welcome.
func (env *sessionEnv) attach(i int, hello *pb.Hello) (st stream, leave func()) {
	env.t.Helper()
	conn, err := grpc.NewClient(fmt.Sprintf("passthrough:///replica%d:1", i),
		grpc.WithContextDialer(env.c.Network().Dialer("crowd")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		env.t.Fatal(err)
	}
	env.t.Cleanup(func() { _ = conn.Close() })
	ctx, cancel := context.WithCancel(env.t.Context())
	env.t.Cleanup(cancel)
	if st, err = pb.NewConnectionClient(conn).Attach(ctx); err != nil {
		env.t.Fatal(err)
	}
	sendAttach(env.t, st, &pb.AttachRequest{Hello: hello})
	return st, cancel
}

// A backup's log may lag, so it waits up to 3 s for an unknown session to be opened. The primary
// knows all sessions and rejects an unknown one immediately.
func TestBackupWaitsForUnknownSessionToOpen(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newSessionEnv(t)
		st, _ := c.attach(0, &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: []byte("never opened ..."),
			Session: 1 << 40})
		wantStreamError(t, "at the primary", st, codes.NotFound, "is unknown")

		mine := []byte("opened later ...")
		waits, _ := c.attach(1, &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: mine})
		other, _ := c.attach(1, &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: []byte("never opened ..."),
			Session: 1 << 40})
		time.Sleep(time.Second)
		if n := c.c.Replica(1).Waiting(); n != 2 {
			t.Errorf("%d streams are waiting for their session to open, want 2", n)
		}
		opens, _ := c.attach(0, &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: mine})
		if _, err := opens.Recv(); err != nil {
			t.Fatal(err)
		}
		start := time.Now()
		if resp, err := waits.Recv(); err != nil || resp.GetWelcome() == nil ||
			time.Since(start) > 10*time.Millisecond {
			t.Errorf("after %v got %v, %v; want a Welcome within 10ms", time.Since(start), resp, err)
		}
		time.Sleep(5 * time.Second)
		wantStreamError(t, "backup after timeout", other, codes.Unavailable, "does not know the session yet")
		if n := c.c.Replica(1).Waiting(); n != 0 {
			t.Errorf("%d streams are waiting for their session to open, want 0", n)
		}
	})
}

// A session expires 30 s after its client disconnects, and failovers do not restart that timeout. A
// new primary grants at least 15 s, because the client may have been connected to another replica.
func TestSessionExpiresAcrossFailovers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newSessionEnv(t)
		st, leave := c.attach(0, &pb.Hello{ClientProtocol: wire.ClientProtocol(), Nonce: []byte("soon without any")})
		if _, err := st.Recv(); err != nil {
			t.Fatal(err)
		}
		leave()
		for i := range 3 {
			time.Sleep(9 * time.Second)
			c.c.Kill(i % 2)
			time.Sleep(time.Second)
			c.c.Start(i % 2)
			c.c.AwaitInSync(2)
		}
		time.Sleep(12 * time.Second)
		if n := c.c.Replica(c.c.Primary()).Sessions(); n != 1 {
			t.Fatalf("got %d sessions shortly before the end of the grace period, want 1", n)
		}
		time.Sleep(4 * time.Second)
		if n := c.c.Replica(c.c.Primary()).Sessions(); n != 0 {
			t.Errorf("got %d sessions after the grace period, want 0", n)
		}
	})
}
