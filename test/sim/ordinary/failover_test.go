package ordinary

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// underLoad runs disturb while a library client and a stock client append to one row each. Every
// call must succeed, and each row must then consist of exactly the replies to its client.
func (g *group) underLoad(word func(context.Context) string, disturb func()) {
	g.t.Helper()
	var isOver atomic.Bool
	var clients sync.WaitGroup
	conns := map[string]*grpc.ClientConn{"library": g.Dial("library"), "stock": g.DialStock("stock", []int{0, 1, 2})}
	replies := map[string]*strings.Builder{"library": {}, "stock": {}}
	for key, conn := range conns {
		appendWord := func(ctx context.Context) (string, error) {
			w := word(ctx) + ";"
			_, err := appendTo(understudy.Path(key), w)(ctx)
			return w, err
		}

		clients.Go(func() {
			for ; !isOver.Load(); time.Sleep(20 * time.Millisecond) {
				w, err := writeWithRetries(g.t.Context(), conn, key, appendWord)
				if err != nil {
					g.t.Errorf("the %s client: %v", key, err)
					return
				}
				replies[key].WriteString(w)
			}
		})
	}

	stop := func() {
		isOver.Store(true)
		clients.Wait()
	}
	defer stop() // disturb may end the test
	time.Sleep(100 * time.Millisecond)
	disturb()
	time.Sleep(100 * time.Millisecond)
	stop()

	for key, want := range replies {
		g.wantRow(understudy.Path(key), want.String())
	}
}

// writeWithRetries repeats a call under one idempotency key, as a stock client must.
func writeWithRetries(ctx context.Context, conn *grpc.ClientConn, key string, h handler) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", rand.Text())

	req := request(key, h)
	for ; ; time.Sleep(10 * time.Millisecond) {
		reply := new(text)
		if err := conn.Invoke(ctx, write, req, reply); status.Code(err) != codes.Unavailable {
			return reply.GetValue(), err
		}
	}
}

func randomWord(context.Context) string { return rand.Text()[:4] }

func TestEachCallCommitsOnceThroughFaults(t *testing.T) {
	forEach(t, map[string]understudytest.Option{
		"default":       understudytest.ReplicaOptions(),
		"quorum commit": understudytest.ReplicaOptions(replica.WithQuorumCommit()),
		"warm backups":  understudytest.ReplicaOptions(replica.WithPassive(replica.Warm)),
		"cold backups":  understudytest.ReplicaOptions(replica.WithPassive(replica.Cold)),
	}, func(t *testing.T, option understudytest.Option) {
		g := build{}.start(t, option)
		slowWord := func(ctx context.Context) string {
			time.Sleep(15 * time.Millisecond) // so that most faults strike a run
			return randomWord(ctx)
		}

		g.underLoad(slowWord, func() {
			for _, fail := range []func(int){g.Kill, g.Stop, g.Kill} {
				i := g.Primary()
				fail(i)
				g.Start(i)
				g.AwaitInSync(3)
				time.Sleep(107 * time.Millisecond)
			}

			g.PowerCut(0, 1, 2)
			for i := range 3 {
				g.Start(i)
			}
			g.AwaitInSync(3)
		})
		g.wantEqualReplicas()
	})
}

func TestReleasesThatComputeDifferentResultsServeSideBySide(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{version: "1"}.start(t)
		handOverTo := func(i int) {
			g.must(g.Replica(g.Primary()).Handover(t.Context(), g.Replica(i).Status().Name))
			time.Sleep(time.Second)
		}

		g.underLoad(func(ctx context.Context) string { return running(ctx).version }, func() {
			older := g.Primary()
			newer := g.backup()
			g.must(g.Deploy(build{version: "2"}.release(), newer))
			handOverTo(newer)
			handOverTo(older)
			g.must(g.Deploy(build{version: "2"}.release()))
			time.Sleep(time.Second)
			g.must(g.Deploy(build{version: "1"}.release()))
		})

		versions := slices.Compact(strings.Split(g.row("library"), ";"))
		if want := []string{"1", "2", "1", "2", "1", ""}; !slices.Equal(versions, want) {
			t.Errorf("the releases %q have served, want %q", versions, want)
		}
		g.wantEqualReplicas()
	})
}

func TestRollbackAfterAPowerCutNeedsNoConsent(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{version: "2", remind: appendTo("ann", "timer;")}.start(t)
		g.write("ann", appendTo("ann", "call;"))
		g.remindIn("ann", time.Second)
		time.Sleep(2 * time.Second)

		g.PowerCut(0, 1, 2)
		g.must(g.Deploy(build{version: "1", remind: appendTo("ann", "another timer;")}.release()))
		g.wantRow("ann", "call;timer;")
		g.wantEqualReplicas()
	})
}

func TestRollingUpgradesAddAndRemoveTheOption(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		deterministic := build{isDeterministic: true, version: "1"}
		g := deterministic.start(t)
		wantRuns := func(want int32) {
			var runs atomic.Int32
			g.write("ann", func(context.Context) (string, error) {
				runs.Add(1)
				return "", nil
			})
			g.AwaitExecuted()
			if runs.Load() != want {
				t.Errorf("a handler has run %d times, want %d", runs.Load(), want)
			}
		}

		g.underLoad(func(ctx context.Context) string { return fmt.Sprint(understudy.Rand(ctx).Uint32()) }, func() {
			g.must(g.Deploy(build{version: "2"}.release()))
			wantRuns(1)
			g.must(g.Deploy(deterministic.release()))
			wantRuns(3)
		})
		g.wantEqualReplicas()
	})
}

func TestCallsFollowTheirSlotToAnotherShard(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		g.InitShards()
		shard := g.AddShard("two", 3)
		g.conn = g.Dial("client of the shards")

		g.underLoad(func(ctx context.Context) string {
			time.Sleep(15 * time.Millisecond)
			return randomWord(ctx)
		}, func() {
			shard.TakeKeys("library", "stock")
			time.Sleep(time.Second)
			g.TakeKeys("library", "stock")
		})
		g.wantEqualReplicas()
		g.must(shard.Compare())
	})
}

func TestGracefulStopLetsARunFinish(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		var runs atomic.Int32
		done := g.begin("ann", func(context.Context) (string, error) {
			runs.Add(1)
			time.Sleep(200 * time.Millisecond)
			return "", nil
		})
		time.Sleep(100 * time.Millisecond)
		g.Stop(g.Primary())

		if err := <-done; err != nil || runs.Load() != 1 {
			t.Errorf("got %v after %d runs, want one", err, runs.Load())
		}
	})
}

func TestHandlerThatHangsBlocksNeitherASnapshotNorTheNextPrimary(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		hang := hangUntilTheEnd(t)
		var runs atomic.Int32
		done := g.begin("ann", func(ctx context.Context) (string, error) {
			if runs.Add(1) == 1 {
				hang()
			}
			return appendTo("ann", "x")(ctx)
		})
		time.Sleep(time.Second)

		g.wantWithin(time.Second, "the snapshot", func() { g.snapshot() })
		g.wantWithin(5*time.Second, "the handover", func() {
			g.must(g.Replica(g.Primary()).Handover(t.Context(), ""))
			g.must(<-done)
			g.wantEqualReplicas() // the former primary needs the key for the retry's entry
		})
		g.wantRow("ann", "x")
	})
}

func TestWaitingCallsTakeOneItemEach(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		take := func(ctx context.Context) (string, error) {
			if get(ctx, "ann") == "" {
				return "", understudy.RetryOnChange(status.Error(codes.NotFound, "empty"), 20*time.Second)
			}
			rows.Delete(ctx, "ann")
			return "", nil
		}
		takers := []<-chan error{g.begin("ann", take), g.begin("ann", take), g.begin("ann", take)}

		for items := 1; items <= len(takers); items++ {
			time.Sleep(time.Second)
			if items == 2 {
				g.Kill(g.Primary())
			}
			g.write("ann", appendTo("ann", "item"))
			time.Sleep(100 * time.Millisecond)
			if ended := len(takers[0]) + len(takers[1]) + len(takers[2]); ended != items {
				t.Errorf("%d calls have ended after %d items", ended, items)
			}
		}
		for _, done := range takers {
			g.must(<-done)
		}
	})
}

// The backups have the request from the client, but must still receive the outcome.
func TestLargeOutcomeCrossesASlowLinkAndOutlivesItsPrimary(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		from := g.status().Name
		for i := range 3 {
			g.Network().SetBandwidth(simnet.Link{From: from, To: g.Replica(i).Status().Name}, 20*simnet.Mbit)
		}

		large := strings.Repeat("x", 500_000)
		id := g.write("ann", func(ctx context.Context) (string, error) {
			put(ctx, "ann/large", large)
			return appendTo("ann", rand.Text())(ctx)
		})
		g.Kill(g.Primary())

		g.wantRow("ann", id)
		if g.row("ann/large") != large {
			t.Error("the large row is lost")
		}
	})
}
