package scenario

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const tallyAdd = "/test.Tally/Add"

// nameTally counts the calls for each name. A call waits for a side effect and sets a timer, so
// both its locks and its writes depend on its keys.
type nameTally struct{ delay atomic.Int64 } // of the side effect, in nanoseconds

var (
	nameTallyRows  = understudy.NewTable[*wrapperspb.Int64Value]("counts")
	nameTallyTimer = understudy.NewTimer("idle")
	nameTallyDesc  = testservice.Describe("test.Tally", testservice.Unary("Add", (*nameTally).add),
		testservice.Unary("Unused", (*nameTally).add).ReadOnly()) // an option registers the descriptor
)

// add counts the name "stray" in a row that its key does not cover.
func (s *nameTally) add(ctx context.Context, name *wrapperspb.StringValue) (*wrapperspb.Int64Value, error) {
	key := understudy.Key(name.Value)
	if name.Value == "stray" {
		key = "elsewhere"
	}
	count, _ := nameTallyRows.Get(ctx, key)
	count.Value++
	nameTallyRows.Put(ctx, key, count)
	nameTallyTimer.Set(ctx, key, understudy.Now(ctx).Add(time.Second))
	_, err := understudy.SideEffect(ctx, "wait", func(ctx context.Context) ([]byte, error) {
		select {
		case <-time.After(time.Duration(s.delay.Load())):
		case <-ctx.Done():
		}
		return nil, nil
	})
	return count, err
}

// releases returns two releases that differ only in the key of Add.
func (s *nameTally) releases() (keyless, keyed understudytest.Release) {
	idle := nameTallyTimer.Handle(func(context.Context, understudy.Path) error { return nil })
	keyless = understudytest.Release{Version: "1", Tables: []understudy.Declaration{nameTallyRows, idle},
		Options: []replica.Option{replica.WithPrincipal(replica.Anonymous)},
		Register: func(r grpc.ServiceRegistrar) {
			r.RegisterService(&nameTallyDesc, s)
		}}
	keyed = keyless
	keyed.Version = "2"
	keyed.Options = []replica.Option{replica.WithPrincipal(replica.Anonymous), replica.WithKey(tallyAdd, "value")}
	return keyless, keyed
}

func wantTally(ctx context.Context, t *testing.T, conn *grpc.ClientConn, name string, want int64) bool {
	t.Helper()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	got := new(wrapperspb.Int64Value)
	if err := conn.Invoke(ctx, tallyAdd, wrapperspb.String(name), got); err != nil || got.Value != want {
		t.Errorf("Add(%q) = %d, %v; want %d", name, got.Value, err, want)
		return false
	}
	return true
}

// wantKeysEnforced checks whether the group executes Add with its key.
func wantKeysEnforced(t *testing.T, conn *grpc.ClientConn, want bool) {
	t.Helper()
	err := conn.Invoke(t.Context(), tallyAdd, wrapperspb.String("stray"), new(wrapperspb.Int64Value))
	if want && status.Code(err) != codes.FailedPrecondition || !want && err != nil {
		t.Fatalf("a call that leaves its key returned %v; want keys to be enforced: %t", err, want)
	}
}

func deployTally(t *testing.T, c *understudytest.Cluster, r understudytest.Release, replicas ...int) {
	t.Helper()
	if err := c.Deploy(r, replicas...); err != nil {
		t.Fatal(err)
	}
}

func wantNoQuarantinedTally(t *testing.T, c *understudytest.Cluster) {
	t.Helper()
	time.Sleep(2 * time.Second) // for the timers, and the comparison of digests
	c.AwaitInSync(3)
	for i := range 3 {
		if reason := c.Replica(i).Status().Quarantine; reason != "" {
			t.Errorf("replica %d is quarantined: %s", i, reason)
		}
	}
}

func TestKeysAreAddedAndRemovedInRollingUpgrade(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string][]understudytest.Option{
		"in memory": nil,
		"journals":  {understudytest.Journals(journal.Sync)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				s := new(nameTally)
				s.delay.Store(int64(50 * time.Millisecond))
				keyless, keyed := s.releases()
				c := keyless.Start(t, 3, opts...)
				conn := c.Dial("client")
				once := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", "1")
				wantTally(once, t, conn, "once", 1)

				var done atomic.Bool
				var load sync.WaitGroup
				defer load.Wait()
				defer done.Store(true)
				for i := range 3 {
					load.Go(func() {
						for n := int64(1); !done.Load() && wantTally(t.Context(), t, conn, fmt.Sprint(i), n); n++ {
						}
					})
				}

				deployTally(t, c, keyed, 1, 2)
				wantKeysEnforced(t, conn, false)
				c.Kill(0)
				wantKeysEnforced(t, conn, true)
				deployTally(t, c, keyless, 0) // with a journal, it replays keyless calls and then keyed ones
				wantKeysEnforced(t, conn, true)
				wantTally(once, t, conn, "once", 1)
				wantNoQuarantinedTally(t, c)

				deployTally(t, c, keyed)
				deployTally(t, c, keyless)
				wantKeysEnforced(t, conn, false)
				wantTally(once, t, conn, "once", 1)
				wantNoQuarantinedTally(t, c)
			})
		})
	}
}

func TestParkedCallKeepsItsKeysInCheckpointAfterTheyChange(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := new(nameTally)
		s.delay.Store(int64(20 * time.Second))
		keyless, keyed := s.releases()
		c := keyless.Start(t, 3)
		deployTally(t, c, keyed, 1, 2)
		conn := c.Dial("client")
		var call sync.WaitGroup
		defer call.Wait()
		call.Go(func() { wantTally(t.Context(), t, conn, "stray", 1) })
		time.Sleep(time.Second)
		c.Kill(0)
		deployTally(t, c, keyed, 0)
		if c.Replica(0).Status().Role != replica.RoleBackup {
			t.Error("replica 0 has not joined while the call was parked")
		}
		call.Wait()
		wantNoQuarantinedTally(t, c)
	})
}

func TestJournalIsReplayedWithTheKeysOfItsEntries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		keyless, keyed := new(nameTally).releases()
		keyed.Version = keyless.Version // or the replica would quarantine itself, whatever the keys
		c := keyless.Start(t, 1, understudytest.Journals(journal.Sync))
		conn := c.Dial("client")
		wantTally(t.Context(), t, conn, "stray", 1)
		c.Kill(0)
		deployTally(t, c, keyed)
		wantKeysEnforced(t, conn, true)
		c.Kill(0)
		deployTally(t, c, keyless)
		wantTally(t.Context(), t, conn, "stray", 2)
	})
}

// The records are from before the keys, so they do not name the slots in which the retries run.
func TestRetryRunsOnceAfterKeysAndShardsAreAdded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := new(nameTally)
		keyless, keyed := s.releases()
		c := keyless.Start(t, 3)
		conn := c.Dial("client")
		retry := func(name string) { wantTally(withKey(t.Context(), name), t, conn, name, 1) }
		retry("finished")
		deployTally(t, c, keyed, 1, 2)
		s.delay.Store(int64(20 * time.Second))
		var parked sync.WaitGroup
		parked.Go(func() { retry("parked") })
		time.Sleep(time.Second)
		s.delay.Store(0)
		c.Kill(0)
		parked.Wait()
		deployTally(t, c, keyed, 0)

		c.InitShards()
		retry("finished")
		retry("parked")
		second := c.AddShard("second", 2)
		second.TakeKeys("finished")
		second.TakeKeys("")
		second.Kill(second.Primary())
		retry("finished")
		retry("parked")
		wantNoQuarantinedTally(t, c)
	})
}

func TestShardRefusesOtherKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		keyless, keyed := new(nameTally).releases()
		c := keyless.Start(t, 0)
		shard := c.AddShard("s1", 2)
		c.InitShards()
		err := shard.Deploy(keyed, 1-shard.Primary())
		if _, ok := errors.AsType[*replica.IncompatibleError](err); !ok {
			t.Errorf("Deploy() = %v, want an IncompatibleError", err)
		}
	})
}
