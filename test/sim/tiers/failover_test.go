package tiers

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// fastFailover is far below every timeout, so a failover that meets it has waited for none.
const fastFailover = 100 * time.Millisecond

// atBackup returns a stock client, which cannot witness a failure, of a backup of c.
func atBackup(c *understudytest.Cluster, replicas int) *grpc.ClientConn {
	return c.DialStock("stock", []int{(c.Primary() + 1) % replicas})
}

// callEveryWay makes a nested call of each kind, and checks the results. It adds 1 to the counts of
// key and key+"-posted", which must be before.
func callEveryWay(t *testing.T, conn *grpc.ClientConn, key string, before int64) {
	began := time.Now()
	for _, method := range []string{"AddThere", "GetThere", "ReadThere"} {
		if n, err := call(t.Context(), conn, method, key); err != nil || n != before+1 {
			t.Errorf("%s = %d, %v; want %d", method, n, err, before+1)
		}
	}
	if _, err := call(t.Context(), conn, "PostThere", key+"-posted"); err != nil {
		t.Error(err)
	}
	if took := time.Since(began); took > fastFailover {
		t.Errorf("the calls took %v", took)
	}
}

func TestGroupsFailOverTogether(t *testing.T) {
	for name, tt := range map[string]struct {
		replicas int
		option   understudytest.Option
		sharded  bool
	}{
		"journals":      {3, understudytest.Journals(journal.Sync), false},
		"reflected":     {3, understudytest.Level(understudy.Reflected), false},
		"five replicas": {5, understudytest.Load(fakeload.Quiet), false},
		"sharded":       {3, understudytest.Load(fakeload.Busy), true},
	} {
		bubble(t, name, func(t *testing.T) {
			p := newPair(t, tt.replicas, dialWith(), tt.option)
			if tt.sharded {
				p.front.InitShards()
				p.back.InitShards()
			}

			const rounds, calls = 3, 8
			groups := []*understudytest.Cluster{p.front, p.back}
			for round := range int64(rounds) {
				var callers sync.WaitGroup
				for i, c := range groups {
					conn := atBackup(c, tt.replicas)
					callEveryWay(t, conn, fmt.Sprint(i), round*calls)
					callers.Go(func() {
						for n := int64(1); n < calls; n++ {
							callEveryWay(t, conn, fmt.Sprint(i), round*calls+n)
						}
					})
				}

				time.Sleep(time.Duration(round) * 1700 * time.Microsecond) // vary the calls in flight
				killed := understudytest.KillPrimaries(groups...)
				callers.Wait()
				for i, c := range groups {
					c.Start(killed[i])
					c.AwaitInSync(tt.replicas)
				}
			}

			awaitCount(t, p.back, "0-posted", rounds*calls)
			awaitCount(t, p.front, "1-posted", rounds*calls)
		})
	}
}

// A backup without a peer has no other witness.
func TestCallingGroupIsAWitness(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, 2, dialWith())
		conn := atBackup(p.front, 2)
		callEveryWay(t, conn, "a", 0)

		p.back.Kill(0)
		callEveryWay(t, conn, "a", 1)
	})
}

func TestIsolatedBackupsDoNotDeposeAPrimaryThatCanServe(t *testing.T) {
	for floor, isolated := range map[int][]string{2: {"back-replica1"}, 1: {"back-replica1", "back-replica2"}} {
		bubble(t, fmt.Sprint("floor ", floor), func(t *testing.T) {
			p := newPair(t, 3, dialWith(), understudytest.ReplicaOptions(replica.WithMinInSync(floor)))
			conn := atBackup(p.front, 3)
			callEveryWay(t, conn, "a", 0)
			epoch := p.back.View().Epoch

			for _, host := range isolated {
				p.partition(host, "back-replica0", "replica0", "replica1", "replica2")
			}
			p.back.AwaitInSync(3 - len(isolated))

			mustCall(t, conn, "AddThere", "a")
			if view := p.back.View(); view.Epoch != epoch {
				t.Errorf("%v has deposed the primary", view.Primary)
			}
		})
	}
}

// The successor does not wait for the calling group, so it serves during the old primary's lease.
func TestNestedReadAtADeposedPrimaryIsNotStale(t *testing.T) {
	for name, load := range map[string]fakeload.Func{"RPC": fakeload.Quiet, "multiplexed": fakeload.Busy} {
		bubble(t, name, func(t *testing.T) {
			p := newPair(t, 3, dialWith(), understudytest.Load(load))
			reader := atBackup(p.front, 3)
			writer := atBackup(p.back, 3)
			callEveryWay(t, reader, "a", 0)
			mustCall(t, writer, "Add", "a")

			// Neither primary can learn of the election.
			p.front.Link(0).Partition()
			p.back.Link(0).Partition()
			for _, backup := range []string{"back-replica1", "back-replica2"} {
				p.partition(backup, "back-replica0", "replica0")
				p.back.Network().ResetEnd(backup, "back-replica0")
			}
			written := mustCall(t, writer, "Add", "a")

			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if n, err := call(ctx, reader, "ReadThere", "a"); err == nil && n != written {
				t.Errorf("read %d after %d was acknowledged", n, written)
			}
			p.front.Kill(0)
			p.back.Kill(0)
		})
	}
}

func TestNestedReadAddsNoEntryAndAllowsAHandover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, 3, dialWith())
		conn := atBackup(p.front, 3)
		mustCall(t, conn, "GetThere", "a")
		before := p.back.Replica(0).Status()

		for range 20 {
			mustCall(t, conn, "GetThere", "a")
		}
		if s := p.back.Replica(0).Status(); s.Executed != before.Executed || s.Detached > 0 {
			t.Errorf("the reads added %d entries, and %d sessions are detached", s.Executed-before.Executed, s.Detached)
		}

		if err := p.back.Replica(0).Handover(t.Context(), ""); err != nil {
			t.Fatal(err)
		}
		callEveryWay(t, conn, "a", 0)
	})
}

func TestTakeoverNamesTheClientThatItAbandons(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, 3, dialWith())
		mustCall(t, p.back.Dial("teller"), "Add", "a")
		await(t, "the session to attach", func() bool { return p.back.Replica(0).Status().Detached == 0 })

		p.back.Network().Kill("teller")
		p.back.Kill(0)
		p.back.Primary()
		wantMentions(t, p.log.String(), "takeover timed out waiting for session", "host=teller")
	})
}

func TestQuarantineNamesNestedRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, 3, func(p *understudytest.Process, service string) *grpc.ClientConn {
			return p.Dial(service, grpc.WithUnaryInterceptor(func(ctx context.Context, method string, req, reply any,
				conn *grpc.ClientConn, next grpc.UnaryInvoker, opts ...grpc.CallOption,
			) error {
				if p.Host == "replica2" {
					req = &name{Value: "changed"}
				}
				return next(ctx, method, req, reply, conn, opts...)
			}))
		}, understudytest.AllowMismatches())
		mustCall(t, atBackup(p.front, 3), "AddThere", "a")

		await(t, "a quarantine", func() bool { return p.front.Replica(2).Status().Quarantine != "" })
		wantMentions(t, p.front.Replica(2).Status().Quarantine, "AddThere", "nested requests")
	})
}
