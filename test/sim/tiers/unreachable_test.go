package tiers

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

const blocked = "cannot deliver the outbox"

var errHandshake = errors.New("the certificate is from an unknown CA")

// fickleCredentials fail each handshake while fails is set.
type fickleCredentials struct {
	credentials.TransportCredentials
	fails *atomic.Bool
}

func (c fickleCredentials) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	if c.fails.Load() {
		return nil, nil, errHandshake
	}
	return c.TransportCredentials.ClientHandshake(ctx, authority, conn)
}

// A caller is a group whose replicas dial their callee as a program does, without a logger.
type caller struct {
	*understudytest.Cluster
	back           *understudytest.Cluster
	store          *memory.Client // through which the replicas find the callee
	log            *buffer
	failsHandshake atomic.Bool
}

// newCaller starts the group "back", and a group that calls target.
func newCaller(t *testing.T, target string, prepare func(*caller)) *caller {
	c := &caller{log: new(buffer)}
	c.back = release("back", dialWith()).Start(t, 3, understudytest.Name("back"))
	c.store = c.back.Store().Client(target)
	prepare(c)

	dial := func(p *understudytest.Process, service string) *grpc.ClientConn {
		opts := interceptor.DialOptions(transport.WithStore(c.store), transport.WithClock(elapsed()))
		conn, err := grpc.NewClient("replicated:///"+service, append(opts,
			grpc.WithContextDialer(c.back.Network().Dialer(p.Host)),
			grpc.WithTransportCredentials(fickleCredentials{insecure.NewCredentials(), &c.failsHandshake}))...)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = conn.Close() })
		return conn
	}

	var conn *grpc.ClientConn
	c.Cluster = release(target, func(p *understudytest.Process, service string) *grpc.ClientConn {
		conn = dial(p, service)
		return conn
	}).Start(t, 1, understudytest.Name("front"), understudytest.Beside(c.back), understudytest.Journals(journal.Sync),
		understudytest.Logger(slog.New(slog.NewTextHandler(c.log, nil))),
		understudytest.EachReplica(func(string) []replica.Option {
			return []replica.Option{replica.WithCallees(conn), replica.WithMinInSync(1)}
		}))
	return c
}

// elapsed returns a clock that follows the fake time.
func elapsed() func() time.Duration {
	began := time.Now()
	return func() time.Duration { return time.Since(began) }
}

// warnings returns the lines of the log that have the level Warn and contain text.
func (c *caller) warnings(text string) string {
	var found strings.Builder
	for line := range strings.Lines(c.log.String()) {
		if strings.Contains(line, "level=WARN") && strings.Contains(line, text) {
			found.WriteString(line)
		}
	}
	return found.String()
}

func TestBlockedOutboxNamesTheCause(t *testing.T) {
	failHandshakes := func(c *caller) { c.failsHandshake.Store(true) }
	for name, tt := range map[string]struct {
		target string
		before func(*caller) // precedes the start of the calling group
		then   func(*caller) // follows a successful delivery
		after  func(*caller) // follows the call that is blocked
		want   string
	}{
		"no handshake succeeds": {target: "back", before: failHandshakes, want: errHandshake.Error()},
		"the name is wrong":     {target: "bakc", before: func(*caller) {}, want: "check the group name"},
		"the store is silent": {target: "back", before: failHandshakes, want: "the store has not returned",
			after: func(c *caller) {
				c.Stop(0)
				c.store.Partition()
				c.Start(0)
			}},
		"the session was open": {target: "back", before: func(*caller) {}, want: errHandshake.Error(),
			then: func(c *caller) {
				failHandshakes(c)
				for i := range 3 {
					c.back.Kill(i)
					c.back.Start(i)
					c.back.AwaitInSync(3)
				}
			}},
	} {
		bubble(t, name, func(t *testing.T) {
			c := newCaller(t, tt.target, tt.before)
			conn := c.Dial("client")
			if tt.then != nil {
				mustCall(t, conn, "PostThere", "a")
				awaitCount(t, c.back, "a", 1)
				tt.then(c)
			}

			mustCall(t, conn, "PostThere", "a")
			if tt.after != nil {
				tt.after(c)
			}
			time.Sleep(12 * time.Second)
			wantMentions(t, c.warnings(blocked), tt.want, "target="+tt.target)
			wantMentions(t, c.Replica(0).Status().LastWarning.Text, blocked, tt.want)
		})
	}
}

func TestCalleeReportsFailingConnectionsBeforeAnyCall(t *testing.T) {
	bubble(t, "", func(t *testing.T) {
		c := newCaller(t, "back", func(c *caller) { c.failsHandshake.Store(true) })
		time.Sleep(time.Minute)
		wantMentions(t, c.warnings("cannot connect"), errHandshake.Error(), "target=back", "replica=replica2")
		if n := strings.Count(c.warnings(""), "\n"); n > 3*5 {
			t.Errorf("three replicas have caused %d warnings", n)
		}

		// Nothing is reported once the fault has ended, and a failover of the callee is no fault.
		c.failsHandshake.Store(false)
		mustCall(t, c.Dial("client"), "PostThere", "a")
		awaitCount(t, c.back, "a", 1)
		before := c.warnings("")
		c.back.Kill(0)
		c.back.Start(0)
		time.Sleep(20 * time.Second)
		if added := strings.TrimPrefix(c.warnings(""), before); added != "" {
			t.Errorf("the caller has warned: %s", added)
		}
		if text := c.Replica(0).Status().LastWarning.Text; strings.Contains(text, errHandshake.Error()) {
			t.Errorf("the status still has the warning %q", text)
		}
	})
}
