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
	"github.com/understudy-rpc/understudy/internal/wire"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// build makes what is started from now on one of a version whose newest protocol that is. Nothing
// else may start meanwhile: such a test isn't parallel.
func build(t *testing.T, protocol uint32) {
	was := wire.Protocol
	wire.Protocol = protocol
	t.Cleanup(func() { wire.Protocol = was })
}

// joins lets a client more call, until it is stopped.
func (l *load) joins(host string) (leaves func()) {
	conn, stop, ended := l.c.Dial(host), make(chan struct{}), make(chan struct{})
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

// restart stops a replica in order, and starts it as whatever build it is now.
func restart(t *testing.T, c *understudytest.Cluster, i int) {
	t.Helper()
	if err := c.Replica(i).Stop(t.Context()); err != nil {
		t.Error(err)
	}
	if err := c.Ended(i); err != nil {
		t.Error(err)
	}
	c.Start(i)
}

// raise is what understudyctl protocol does.
func raise(t *testing.T, c *understudytest.Cluster, protocol uint32) error {
	conn, err := grpc.NewClient(fmt.Sprintf("passthrough:///replica%d:2", c.Primary()),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return c.Network().Dialer("operator")(ctx, addr)
		}))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	_, err = pb.NewOperatorClient(conn).Handover(t.Context(), &pb.HandoverRequest{Group: "test", Protocol: protocol})
	return err
}

// TestNeighbouringProtocolsRoll: replicas and clients are brought to the next version of the
// library under load, one by one and in any order, and one replica back and forth, with its disk.
// No call fails. When all speak the next protocol, it is put in force; and from then on the former
// version is refused by name.
func TestNeighbouringProtocolsRoll(t *testing.T) {
	for _, level := range levels {
		t.Run(level.String(), func(t *testing.T) { synctest.Test(t, func(t *testing.T) { rolls(t, level) }) })
	}
}

func rolls(t *testing.T, level understudy.Level) {
	const now, next = 1, 2
	build(t, now)
	c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
		understudytest.Journals(disks.Async))
	l := &load{t: t, c: c, stop: make(chan struct{})}
	l.every(time.Millisecond)
	former := l.joins("former")
	wire.Protocol = next
	latter := l.joins("latter") // a client may be the first
	for i, as := range []uint32{next, next, now, next, next} {
		wire.Protocol = as
		restart(t, c, []int{0, 1, 1, 2, 1}[i])
		c.AwaitInSync(3)
		time.Sleep(20 * time.Millisecond)
		if g := c.View().Group; g.Protocol != now {
			t.Fatalf("protocol %d is in force", g.Protocol)
		}
	}
	wire.Protocol = now
	restart(t, c, 2)
	c.AwaitInSync(3)
	says := func(what string, err error, words ...string) {
		t.Helper()
		for _, w := range words {
			if err == nil || !strings.Contains(err.Error(), w) {
				t.Errorf("%s: %v; want %q", what, err, w)
			}
		}
	}
	says("a client is old", raise(t, c, next), "1 clients that are connected don't speak protocol 2")
	last := l.joins("last")
	former()
	last()
	says("a replica is old", raise(t, c, next), "these replicas don't speak protocol 2", ": replica2")
	wire.Protocol = next
	restart(t, c, 2)
	c.AwaitInSync(3)
	says("that is too much", raise(t, c, next+1), "can't be raised to 3: it is 1")
	if err := raise(t, c, next); err != nil {
		t.Fatal(err)
	}
	if g := c.View().Group; g.Protocol != next || g.Level != level.String() {
		t.Errorf("the group is %+v", g)
	}
	time.Sleep(20 * time.Millisecond)

	wire.Protocol = now
	_, err := add(t.Context(), c.Dial("old"), "old")
	says("an old client", err, "the group's protocol is 2, and this client speaks 1", "newer version")
	if status.Code(err) != codes.FailedPrecondition {
		t.Error(err)
	}
	backup := (c.Primary() + 1) % 3
	restart(t, c, backup)
	err = c.Ended(backup)
	says("an old replica", err, "the group's protocol is 2, and this replica speaks 1", "newer version")
	if mismatch := new(replica.MismatchError); !errors.As(err, &mismatch) || mismatch.Field != "protocol" {
		t.Error(err)
	}
	wire.Protocol = next + 1 // speaks 2, too
	c.Start(backup)
	c.AwaitInSync(3)
	restart(t, c, c.Primary())
	c.AwaitInSync(3)
	latter()
	c.AwaitExecuted()
	l.check(others(3))
}
