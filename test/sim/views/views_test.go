package views

import (
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The cluster fails the test if a replica is quarantined.
func TestViewIsAddedAndRolledBackWithoutABackfill(t *testing.T) {
	forBothKinds(t, func(t *testing.T, opts ...understudytest.Option) {
		without := newRelease("1", nil)
		with := newRelease("2", number)
		g := without.Start(t, 3, opts...)
		c := client{t, g.Dial("client")}
		c.put("a", 1, 1)

		must(t, g.Deploy(with, (g.Primary()+1)%3))
		c.put("a", 2, 2)
		must(t, g.Deploy(with))
		c.want("Total", &charge{Name: "a"}, "3")

		must(t, g.Deploy(without, (g.Primary()+1)%3))
		c.put("a", 1, 10)
		must(t, g.Deploy(without))
		c.put("b", 1, 100)

		must(t, g.Deploy(with))
		c.want("Total", &charge{Name: "a"}, "12")
		c.want("TotalOfAll", new(charge), "112")
		must(t, g.Compare())
	})
}

func TestCallWaitsForATotalThroughAFailover(t *testing.T) {
	forBothKinds(t, func(t *testing.T, opts ...understudytest.Option) {
		g := newRelease("1", number).Start(t, 3, opts...)
		c := client{t, g.Dial("client")}
		var wg sync.WaitGroup
		wg.Go(func() { c.want("Await", &charge{Name: "a", Number: 10}, "11") })
		synctest.Wait()

		c.put("a", 1, 4)
		g.Kill(g.Primary())
		c.put("a", 2, 7)
		wg.Wait()
	})
}

func TestPanicFailsOnlyItsCallOrItsKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, err := os.Create(filepath.Join(t.TempDir(), "log"))
		must(t, err)
		t.Cleanup(func() { _ = log.Close() }) // after the replicas have stopped

		faulty := newRelease("2", inverse)
		g := newRelease("1", nil).Start(t, 3, understudytest.Journals(journal.Sync), understudytest.OrdinaryHandlers(),
			understudytest.Logger(slog.New(slog.NewTextHandler(log, nil))))
		c := client{t, g.Dial("client")}

		// The canary meets one bad row while it loads its state, and another in a commit.
		c.put("loaded", 1, 0)
		c.put("healthy", 1, 5)
		must(t, g.Deploy(faulty, (g.Primary()+1)%3))
		c.put("committed", 1, 0)
		g.AwaitExecuted()
		synctest.Wait()
		logged, err := os.ReadFile(log.Name())
		must(t, err)
		if n := strings.Count(string(logged), "views.inverse"); n != 2 {
			t.Errorf("the log has %d stacks, want one for each of the two sums", n)
		}

		must(t, g.Deploy(faulty))
		g.PowerCut(0, 1, 2)
		must(t, g.Deploy(faulty))
		c.want("Total", &charge{Name: "loaded"}, "Internal")
		c.want("Total", &charge{Name: "committed"}, "Internal")
		c.want("Total", &charge{Name: "healthy"}, "20")

		// No client can add a bad row, not even through a handler's goroutines.
		c.want("Put", &charge{Name: "healthy", JsonName: "2"}, "Internal")
		c.want("PutConcurrently", &charge{Name: "healthy"}, "Internal")
		c.want("Total", &charge{Name: "healthy"}, "20")

		c.put("loaded", 1, 50)
		c.want("Total", &charge{Name: "loaded"}, "2")
		must(t, g.Deploy(newRelease("3", number)))
		c.want("TotalOfAll", new(charge), "55")
	})
}

func TestRandomFunctionStopsNoReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		random := newRelease("1", func(*charge) int64 { return 100 / rand.Int64N(10) })
		g := random.Start(t, 3, understudytest.Journals(journal.Sync), understudytest.OrdinaryHandlers())
		c := client{t, g.Dial("client")}
		write := func() {
			for i := range 50 {
				got := c.call("Put", &charge{Name: "a", JsonName: strconv.Itoa(i % 10)})
				if got != "0" && got != "Internal" {
					t.Fatalf("Put returned %s", got)
				}
			}
		}

		write()
		g.PowerCut(0, 1, 2)
		must(t, g.Deploy(random))
		write()
		g.AwaitInSync(3)
		must(t, g.Compare())
	})
}

func TestGoroutinesOfAHandlerKeepTheTotal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := client{t, newRelease("1", number).StartUnit(t, understudytest.OrdinaryHandlers()).Dial("client")}
		for amount := range int32(10) {
			c.want("PutConcurrently", &charge{Name: "a", Number: amount}, fmt.Sprint(20*amount))
		}
		c.want("TotalOfAll", new(charge), "180")
	})
}

func TestMoveKeepsTheSumOfAllShards(t *testing.T) {
	forBothKinds(t, func(t *testing.T, opts ...understudytest.Option) {
		first := newRelease("1", number).Start(t, 2, opts...)
		first.InitShards()
		second := first.AddShard("second", 2)
		c := client{t, first.Dial("client")}
		c.put("a", 1, 1)
		c.put("b", 1, 10)
		c.put("c", 1, 100)

		wantTotals := func(ofFirst, ofSecond string) {
			t.Helper()
			for g, want := range map[*understudytest.Cluster]string{first: ofFirst, second: ofSecond} {
				if got := c.call("TotalOfAll", new(charge), transport.CallGroup(g.Group())); got != want {
					t.Errorf("group %s has the total %s, want %s", g.Group(), got, want)
				}
			}
		}
		second.TakeKeys(understudy.Key("a"), understudy.Key("b"))
		wantTotals("100", "11")
		c.put("a", 2, 1000)
		first.TakeKeys(understudy.Key("a"))
		second.Kill(second.Primary())
		wantTotals("1101", "10")
		c.want("Total", &charge{Name: "a"}, "1001")
	})
}

func TestBackupWithoutTheViewAgreesOnAFullQuota(t *testing.T) {
	forBothKinds(t, func(t *testing.T, opts ...understudytest.Option) {
		const quota = 64 << 10
		opts = append(opts, understudytest.ReplicaOptions(replica.WithStateQuota(quota)))
		g := newRelease("2", number).Start(t, 3, opts...)
		old := (g.Primary() + 1) % 3
		must(t, g.Deploy(newRelease("1", nil), old))
		c := client{t, g.Dial("client")}

		rows := 0
		for c.call("Put", &charge{Name: "a", JsonName: strconv.Itoa(rows), Number: 1}) == "0" {
			rows++
		}
		c.want("Put", &charge{Name: "a", JsonName: "new", Number: 1}, "ResourceExhausted")
		c.put("a", 0, 2) // an update does not grow the state
		c.want("Total", &charge{Name: "a"}, strconv.Itoa(rows+1))

		time.Sleep(2 * time.Second) // the backups compare their digests meanwhile
		with := g.Replica(g.Primary()).Status().State.Bytes
		without := g.Replica(old).Status().State.Bytes
		const lastCall = 1 << 10 // calls are refused once the state has reached the quota
		if with < quota || with > quota+lastCall || without > with/2 {
			t.Errorf("the state has %d bytes with the views and %d without, and the quota is %d", with, without, quota)
		}
	})
}
