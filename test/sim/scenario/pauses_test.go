package scenario

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// A failure is a row of the table "How long calls wait". Replica 0 is the primary, and a stock
// client's calls enter at the last replica.
type failure struct {
	replicas int // 0 means 3
	options  []understudytest.Option
	inject   func(*testing.T, *pauseGroup)

	// call makes the call whose duration counts, and checks its result. nil means a plain write.
	call func(*testing.T, *pauseGroup)
}

// A pauseGroup is a group whose disks the test controls, with one client.
type pauseGroup struct {
	*understudytest.Cluster
	disks   map[string]*fakedisk.Disk // by host
	isStock bool
	conn    *grpc.ClientConn
}

// pauseDiskLatency is the time of a sync, as in understudytest.Journals.
const pauseDiskLatency = 200 * time.Microsecond

// registerPausing returns a service in which the write "effect" has a side effect, and the write
// "hang" blocks at replica 0 until ctx ends.
func registerPausing(ctx context.Context) registerState {
	return registerHooked(func(h *hooked) {
		h.handle = func(call context.Context, name string) (int64, error) {
			if name == "hang" && h.host == 0 {
				<-ctx.Done()
			}
			if name == "effect" {
				_, err := understudy.SideEffect(call, name, func(context.Context) ([]byte, error) { return nil, nil })
				if err != nil {
					return 0, err
				}
			}
			return h.ledger.add(call, name)
		}
	})
}

func newPauseGroup(t *testing.T, f failure, isStock bool) *pauseGroup {
	n := cmp.Or(f.replicas, 3)
	g := &pauseGroup{disks: map[string]*fakedisk.Disk{}, isStock: isStock}
	for i := range n {
		disk := fakedisk.New(journal.Sync, pauseDiskLatency)
		t.Cleanup(disk.Crash)
		g.disks[fmt.Sprint("replica", i)] = disk
	}

	journals := understudytest.EachReplica(func(host string) []replica.Option {
		return []replica.Option{replica.WithJournal(g.disks[host].Open())}
	})
	g.Cluster = understudytest.New(t, n, registerPausing(t.Context()), append([]understudytest.Option{
		journals, understudytest.Logger(verbose), understudytest.Load(fakeload.Quiet),
		understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)),
	}, f.options...)...)
	return g
}

// connect gives the group's client a new connection from host.
func (g *pauseGroup) connect(host string) {
	if g.isStock {
		g.conn = g.DialStock(host, []int{len(g.disks) - 1})
		return
	}
	g.conn = g.Dial(host)
}

func killing(replicas ...int) func(*testing.T, *pauseGroup) {
	return func(t *testing.T, g *pauseGroup) {
		for _, i := range replicas {
			g.Crash(i)
			t.Cleanup(func() { g.Reap(i) })
		}
	}
}

func hanging(i int) func(*testing.T, *pauseGroup) {
	return func(t *testing.T, g *pauseGroup) {
		g.Link(i).Partition()
		g.Network().Pause(hostOf(i))
		t.Cleanup(func() {
			g.Link(i).Heal()
			g.Network().Resume(hostOf(i))
		})
	}
}

// isolatingPrimaryFrom partitions the primary from the given hosts, in both directions.
func isolatingPrimaryFrom(hosts ...string) func(*testing.T, *pauseGroup) {
	return func(_ *testing.T, g *pauseGroup) {
		for _, host := range hosts {
			partition(g.Cluster, hostOf(0), host)
		}
	}
}

func hangingDisk(i int) func(*testing.T, *pauseGroup) {
	return func(t *testing.T, g *pauseGroup) {
		disk := g.disks[hostOf(i)]
		disk.Hang(true)
		t.Cleanup(func() { disk.Hang(false) })
	}
}

func breakDiskOfPrimary(t *testing.T, g *pauseGroup) {
	g.disks[hostOf(0)].Break()
	t.Cleanup(func() { wantOutcome(t, g.AwaitExit(0), "the disk is broken") })
}

// stopPrimary returns when the primary has begun its handover.
func stopPrimary(t *testing.T, g *pauseGroup) {
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		_ = g.Replica(0).Stop(t.Context()) // the end of the test may interrupt the stop
	}()
	t.Cleanup(func() { <-stopped })

	for g.View().Primary.Name == hostOf(0) {
		time.Sleep(100 * time.Microsecond)
	}
}

func endStoreOutage(_ *testing.T, g *pauseGroup) {
	g.Store().SetDown(true)
	partition(g.Cluster, hostOf(0), hostOf(1))
	time.Sleep(10 * time.Second)
	g.Store().SetDown(false)
}

func writing(name string) func(*testing.T, *pauseGroup) {
	return func(t *testing.T, g *pauseGroup) {
		_, err := add(t.Context(), g.conn, name)
		mustSucceed(t, err)
	}
}

func writeFromNewClient(t *testing.T, g *pauseGroup) {
	g.connect("newcomer")
	writing("x")(t, g)
}

// readAfterWrite reads a write that the hung disk lacks.
func readAfterWrite(t *testing.T, g *pauseGroup) {
	writing("x")(t, g)

	_, err := get(t.Context(), g.conn)
	mustSucceed(t, err)
}

// writeThroughIsolatedEntry expects that a stock client's write fails, and a library client's
// succeeds.
func writeThroughIsolatedEntry(t *testing.T, g *pauseGroup) {
	want := codes.OK
	if g.isStock {
		want = codes.Unavailable
	}

	if _, err := add(t.Context(), g.conn, "x"); status.Code(err) != want {
		t.Errorf("got error %v, want %v", err, want)
	}
}

func withOptions(opts ...replica.Option) []understudytest.Option {
	return []understudytest.Option{understudytest.ReplicaOptions(opts...)}
}

var failures = map[string]failure{
	"The primary stops gracefully.":                     {inject: stopPrimary},
	"The primary is killed.":                            {inject: killing(0)},
	"The primary hangs, or its machine is lost.":        {inject: hanging(0)},
	"A backup is killed.":                               {inject: killing(1)},
	"A backup hangs, or its machine is lost.":           {inject: hanging(1)},
	"The primary and a backup of five are killed.":      {replicas: 5, inject: killing(0, 1)},
	"The primary of two replicas is killed.":            {replicas: 2, inject: killing(0)},
	"etcd returns while a backup has lost the primary.": {inject: endStoreOutage},

	"The primary is killed, with a floor of 1.": {
		options: withOptions(replica.WithMinInSync(1)), inject: killing(0)},
	"The primary is killed, with passive backups.": {
		options: withOptions(replica.WithPassive(replica.Warm)), inject: killing(0)},
	"The primary is killed, below `Stable`.": {
		options: []understudytest.Option{understudytest.Level(understudy.Reflected)}, inject: killing(0)},

	"A backup's disk hangs.":                                 {inject: hangingDisk(1)},
	"A backup's disk hangs, and the call has a side effect.": {inject: hangingDisk(1), call: writing("effect")},
	"A backup's disk hangs, and a stock client reads.":       {inject: hangingDisk(1), call: readAfterWrite},
	"A backup's disk hangs, and the client is new.":          {inject: hangingDisk(1), call: writeFromNewClient},
	"A write to the primary's disk fails.":                   {inject: breakDiskOfPrimary},
	"A handler blocks, but only at the primary.":             {call: writing("hang")},
	"The primary loses its clients, but no backup.":          {inject: isolatingPrimaryFrom("client", "silent")},

	"The primary's disk hangs.":                                 {inject: hangingDisk(0)},
	"The primary's disk hangs, and the call has a side effect.": {inject: hangingDisk(0), call: writing("effect")},
	"The primary's disk hangs, and a stock client reads.":       {inject: hangingDisk(0), call: readAfterWrite},
	"The primary's disk hangs, and the client is new.":          {inject: hangingDisk(0), call: writeFromNewClient},

	"The primary loses both backups, but no client.": {inject: isolatingPrimaryFrom(hostOf(1), hostOf(2))},
	"A stock client's entry replica loses the primary, and the call fails.": {
		inject: isolatingPrimaryFrom(hostOf(2)), call: writeThroughIsolatedEntry},
}

// pause returns how long the first call after the failure takes. phase shifts the failure against
// the replicas' timers.
func (f failure) pause(t *testing.T, isStock, hasSilentClient bool, phase time.Duration) (took time.Duration) {
	synctest.Test(t, func(t *testing.T) {
		g := newPauseGroup(t, f, isStock)
		write := writing("x")

		if hasSilentClient {
			_, err := add(t.Context(), g.Dial("silent"), "x")
			mustSucceed(t, err)
			time.Sleep(time.Second)
			g.Network().Pause("silent")
			defer g.Network().Resume("silent")
		}

		g.connect("client")
		write(t, g)
		time.Sleep(time.Second + phase)
		write(t, g) // its stamp begins a new read lease

		if f.inject != nil {
			f.inject(t, g)
		}

		call := write
		if f.call != nil {
			call = f.call
		}
		began := time.Now()
		call(t, g)
		took = time.Since(began)
	})
	return took
}

// longestPause returns the longest pause of one round, which has both clients and three phases.
func (f failure) longestPause(t *testing.T, hasSilentClient bool) (longest time.Duration) {
	for _, phase := range []time.Duration{0, 33 * time.Millisecond, 67 * time.Millisecond} {
		library := f.pause(t, false, hasSilentClient, phase)
		stock := f.pause(t, true, hasSilentClient, phase)
		longest = max(longest, library, stock)
		t.Logf("silent client %v: library client %v, stock client %v", hasSilentClient, library, stock)
	}
	return longest
}

// maxPauseRounds limits the search for a row's worst case, which 1 round in 100 misses.
const maxPauseRounds = 10

// isTooHigh reports whether a long figure of the table exceeds the longest pause by over a quarter.
func isTooHigh(stated, longest time.Duration) bool {
	return stated > 100*time.Millisecond && stated > longest+longest/4
}

// pauseRow matches a row of the table: the failure, and the longest waits without and with a silent
// client.
var pauseRow = regexp.MustCompile(`(?m)^\| (.+\.) \| ([\d.]+ m?s) \| ([\d.]+ m?s) \|$`)

// Each figure of the table is an upper bound, and a long one is at most a quarter too high.
func TestCallsWaitAsLongAsDocumented(t *testing.T) {
	page, err := os.ReadFile("../../../docs/operations/availability.md")
	mustSucceed(t, err)
	rows := pauseRow.FindAllStringSubmatch(string(page), -1)
	if len(rows) != len(failures) {
		t.Errorf("the table has %d rows, and the test has %d", len(rows), len(failures))
	}

	for _, row := range rows {
		t.Run(row[1], func(t *testing.T) {
			f, ok := failures[row[1]]
			if !ok {
				t.Fatal("the test lacks this row")
			}

			for column, hasSilentClient := range []bool{false, true} {
				stated, err := time.ParseDuration(strings.ReplaceAll(row[2+column], " ", ""))
				mustSucceed(t, err)

				// Timers that are due at the same instant fire in a random order, so a round can
				// miss the worst case. Only many rounds show that a figure is too high.
				longest := f.longestPause(t, hasSilentClient)
				for round := 1; round < maxPauseRounds && isTooHigh(stated, longest); round++ {
					longest = max(longest, f.longestPause(t, hasSilentClient))
				}

				if longest > stated || isTooHigh(stated, longest) {
					t.Errorf("silent client %v: calls wait up to %v, and the table says %v",
						hasSilentClient, longest, stated)
				}
			}
		})
	}
}

// Until its successor is elected, a primary that has lost both backups is below its floor.
func TestPrimaryWithoutBackupsRefusesCallsOnlyBriefly(t *testing.T) {
	const (
		maxRefusal = 210 * time.Millisecond // the manual says about 200 ms
		interval   = 5 * time.Millisecond
		calls      = 200
	)

	// The refusal is longest if the partition falls between the heartbeats of the two directions.
	// So the backups' messages stop one step earlier, and some step contains those heartbeats.
	const step = 10 * time.Millisecond
	for phase := time.Duration(0); phase < 100*time.Millisecond; phase += step {
		synctest.Test(t, func(t *testing.T) {
			g := newPauseGroup(t, failure{}, false)
			g.connect("client")
			writing("x")(t, g)
			time.Sleep(time.Second + phase)
			drop(g.Cluster, hostOf(1), hostOf(0))
			drop(g.Cluster, hostOf(2), hostOf(0))
			time.Sleep(step)
			isolatingPrimaryFrom(hostOf(1), hostOf(2))(t, g)

			errs := make([]error, calls)
			var running sync.WaitGroup
			for i := range errs {
				running.Go(func() { _, errs[i] = add(t.Context(), g.conn, "x") })
				time.Sleep(interval)
			}
			running.Wait()

			refused := 0
			for _, err := range errs {
				if status.Code(err) == codes.Unavailable {
					refused++
					continue
				}
				mustSucceed(t, err)
			}
			t.Logf("%d calls were refused", refused)
			if took := time.Duration(refused) * interval; took > maxRefusal {
				t.Errorf("calls were refused for %v, want at most %v", took, maxRefusal)
			}

			// A refused call must not have been executed.
			want := int64(1 + calls - refused)
			if got, err := get(t.Context(), g.conn); got != want || err != nil {
				t.Errorf("get() = %d, %v; want %d", got, err, want)
			}
		})
	}
}
