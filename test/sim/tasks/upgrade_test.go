package tasks

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The primary dies after it has logged a failed attempt, and before it has sent the checksum.
func TestFailedAttemptQuarantinesNoBackupOfTheNextRelease(t *testing.T) {
	t.Parallel()
	const attemptTime = 50 * time.Millisecond
	fail := func(context.Context, string, *text) (*text, error) {
		time.Sleep(attemptTime)
		return nil, errors.New("the receiver is down")
	}

	for name, options := range map[string][]replica.Option{
		"active": nil, "warm": {replica.WithPassive(replica.Warm)}, "cold": {replica.WithPassive(replica.Cold)},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				declared := declare(payout.Handle(fail, nil))
				g := start(t, declared, understudytest.ReplicaOptions(options...))
				next := g.release(declared...)
				next.Version = "2"
				primary := g.Primary()
				g.must(g.Deploy(next, (primary+1)%3, (primary+2)%3))

				g.must(g.startTask(payout, "ann/1"))
				time.Sleep(attemptTime + 5*time.Millisecond)
				g.Kill(primary)
				g.wantPending(payout, "ann/1", true)
			})
		})
	}
}

// useBuild sets the newest protocol of the replicas that start from now on. The test must not be
// parallel.
func useBuild(t *testing.T, protocol uint32) {
	previous := wire.Protocol
	wire.Protocol = protocol
	t.Cleanup(func() { wire.Protocol = previous })
}

// finalize activates a protocol, like understudyctl finalize-upgrade.
func (g *group) finalize(protocol uint32) error {
	primary, _ := g.View().Replica(g.Replica(g.Primary()).Status().Name)
	conn, err := grpc.NewClient("passthrough:///"+primary.PeerAddr,
		grpc.WithContextDialer(g.Network().Dialer("operator")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	g.must(err)
	defer conn.Close()

	_, err = pb.NewAdminClient(conn).Handover(g.t.Context(), &pb.HandoverRequest{Group: g.Group(), Protocol: protocol})
	return err
}

func TestRefusedActivationPausesNoTask(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, 2)
		g := startBesideHungTask(t)
		g.wantPrompt("the refusal", func() {
			if err := g.finalize(3); err == nil || !strings.Contains(err.Error(), "do not support protocol 3") {
				t.Errorf("finalize-upgrade has returned %v, want a refusal", err)
			}
		})

		g.must(g.startTask(mail, "ann/1"))
		time.Sleep(100 * time.Millisecond)
		g.wantRow("ann/1", "mail ann/1;")
	})
}

func TestEveryKindOfWriteHasAShortTTLAfterTheActivation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		useBuild(t, 2)
		declared := declare(payout.Handle(newProvider(t, 0).run("payout"), nil))
		g := start(t, declared)
		useBuild(t, 3)
		g.must(g.Deploy(g.release(declared...)))

		size := func() int { return g.Replica(g.Primary()).Status().State.Bytes }
		wantCost := func(method string, letter string, write func(context.Context, understudy.Path), want int) {
			t.Helper()
			key := strings.Repeat(letter, 30)
			request := g.request(key, func(ctx context.Context) (string, error) {
				write(ctx, understudy.Path(key))
				return "", nil
			})

			before := size()
			g.must(g.conn.Invoke(t.Context(), method, request, new(text)))
			time.Sleep(100 * time.Millisecond)
			if got := size() - before; got != want {
				t.Errorf("%s of %s has added %d bytes, want %d", method, key, got, want)
			}
		}
		putRow := func(ctx context.Context, key understudy.Path) {
			rows.Put(ctx, key, new(text), understudy.TTL(10*time.Second))
		}
		startTask := func(ctx context.Context, key understudy.Path) { payout.Start(ctx, key, new(text)) }

		const oldRow, newRow, oldTask, newTask = 501, 193, 547, 213
		wantCost(keyed, "a", putRow, oldRow)
		wantCost(keyed, "b", startTask, oldTask)
		before := size()
		g.must(g.finalize(3))
		if size() != before {
			t.Errorf("the activation has changed the state from %d to %d bytes", before, size())
		}

		wantCost(keyed, "c", putRow, newRow)
		wantCost(keyless, "d", putRow, newRow)
		wantCost(primaryOnly, "e", putRow, newRow)
		wantCost(keyed, "f", startTask, newTask)
		wantCost(keyed, "a", putRow, newRow-oldRow)

		time.Sleep(15 * time.Second)
		if want := oldTask + newTask; size() != want {
			t.Errorf("the state has %d bytes after the rows have expired, want %d", size(), want)
		}
		wantEqualReplicas(t, g.Cluster)
	})
}
