package scenario

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/wire"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// setProtocol sets the newest protocol version of replicas and clients that start from now on. It
// changes a global variable, so the test must not be parallel.
func setProtocol(t *testing.T, protocol uint32) {
	was := wire.Protocol
	wire.Protocol = protocol
	t.Cleanup(func() { wire.Protocol = was })
}

// addClient starts another client, which makes calls until remove is called.
func (l *load) addClient(host string) (remove func()) {
	conn := l.c.Dial(host)
	stop := make(chan struct{})
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for k := 0; ; k++ {
			l.call(conn, fmt.Sprint(host, " call", k))
			select {
			case <-time.After(time.Duration(l.pause.Load())):
			case <-stop:
				return
			}
		}
	}()
	return func() {
		close(stop)
		<-ended
		_ = conn.Close()
	}
}

// restart stops a replica gracefully and starts it with the current wire.Protocol.
func restart(t *testing.T, c *understudytest.Cluster, i int) {
	t.Helper()
	if err := c.Replica(i).Stop(t.Context()); err != nil {
		t.Error(err)
	}
	if err := c.AwaitExit(i); err != nil {
		t.Error(err)
	}
	c.Start(i)
}

// finalizeUpgrade activates a protocol version, like understudyctl finalize-upgrade.
func finalizeUpgrade(t *testing.T, c *understudytest.Cluster, protocol uint32) error {
	conn, err := grpc.NewClient(fmt.Sprintf("passthrough:///replica%d:2", c.Primary()),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return c.Network().Dialer("operator")(ctx, addr)
		}))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	_, err = pb.NewAdminClient(conn).Handover(t.Context(), &pb.HandoverRequest{Group: "test", Protocol: protocol})
	return err
}

// Replicas and clients are upgraded one at a time under load, with some rollbacks, and no call
// fails. A version with a new client protocol can be activated only once all of them support it.
// After that, the old version is rejected with an error that names both versions.
func TestRollingProtocolUpgrade(t *testing.T) {
	for _, level := range levels {
		t.Run(level.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { runRollingUpgrade(t, level) })
		})
	}
}

func runRollingUpgrade(t *testing.T, level understudy.Level) {
	const now, next = 2, 3
	setProtocol(t, now)
	changes := wire.ClientChanges
	wire.ClientChanges = []uint32{next}
	t.Cleanup(func() { wire.ClientChanges = changes })

	c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
		understudytest.Journals(disks.Async))
	l := &load{t: t, c: c, stop: make(chan struct{})}
	l.setPause(time.Millisecond)
	removeOldClient := l.addClient("former")
	wire.Protocol = next
	removeNewClient := l.addClient("latter") // a client may be upgraded first
	for i, as := range []uint32{next, next, now, next, next} {
		wire.Protocol = as
		restart(t, c, []int{0, 1, 1, 2, 1}[i])
		c.AwaitInSync(3)
		time.Sleep(20 * time.Millisecond)
		if g := c.View().Group; g.Protocol != now {
			t.Fatalf("active protocol = %d, want the old version", g.Protocol)
		}
	}
	wire.Protocol = now
	restart(t, c, 2)
	c.AwaitInSync(3)
	wantError := func(what string, err error, words ...string) {
		t.Helper()
		for _, w := range words {
			if err == nil || !strings.Contains(err.Error(), w) {
				t.Errorf("%s: %v; want %q", what, err, w)
			}
		}
	}
	wantError("a client is old", finalizeUpgrade(t, c, next), "1 connected clients do not support client protocol 3")
	last := l.addClient("last")
	removeOldClient()
	last()
	wantError("a replica is old", finalizeUpgrade(t, c, next), "replicas do not support protocol 3", ": replica2")
	wire.Protocol = next
	restart(t, c, 2)
	c.AwaitInSync(3)
	wantError("unsupported version", finalizeUpgrade(t, c, next+1), "cannot upgrade to protocol 4 from protocol 2")
	if err := finalizeUpgrade(t, c, next); err != nil {
		t.Fatal(err)
	}
	if g := c.View().Group; g.Protocol != next || g.Level != level.String() {
		t.Errorf("group = %+v, want the new protocol and the same level", g)
	}
	time.Sleep(20 * time.Millisecond)

	wire.Protocol = now
	_, err := add(t.Context(), c.Dial("old"), "old")
	wantError("an old client", err, "the group's client protocol is 3, but this client supports 2", "newer version")
	if status.Code(err) != codes.FailedPrecondition {
		t.Errorf("the old client's call returned %v, want FailedPrecondition", err)
	}
	backup := (c.Primary() + 1) % 3
	restart(t, c, backup)
	err = c.AwaitExit(backup)
	wantError("an old replica", err, "the group's protocol is 3, but this replica supports 2", "newer version")
	if refusal := new(replica.IncompatibleError); !errors.As(err, &refusal) || refusal.Field != "protocol" {
		t.Errorf("the old replica exited with %v, want a protocol IncompatibleError", err)
	}
	wire.Protocol = next + 1 // also supports version 3
	c.Start(backup)
	c.AwaitInSync(3)
	restart(t, c, c.Primary())
	c.AwaitInSync(3)
	removeNewClient()
	c.AwaitExecuted()
	l.check(allExcept(3))
}

func TestSlotsDoNotMoveToAnEarlierProtocol(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		setProtocol(t, 2)
		g := newFuncs(t, 0, func() funcs { return funcs{} })
		g.addShard("a")
		wire.Protocol = 3
		b := g.addShard("b")
		g.InitShards()
		b.TakeKeys("k")
		err := g.newMover().Run(t.Context(), mover.To("test.a", []int{int(slot.Of("k"))}))
		wantOutcome(t, err, "from protocol 3 to protocol 2")
		if ceded := primaryStatus(b.Cluster).Shard.Ceded; ceded != 0 {
			t.Errorf("the source has ceded %d slots, want it to keep serving them", ceded)
		}
	})
}
