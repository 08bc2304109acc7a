package scenario

import (
	"cmp"
	"os"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// A failure is a row of the table "How long calls wait". Replica 0 is the primary.
type failure struct {
	replicas int // 0 means 3
	options  []understudytest.Option
	inject   func(*testing.T, *understudytest.Cluster)
}

func killing(replicas ...int) func(*testing.T, *understudytest.Cluster) {
	return func(t *testing.T, c *understudytest.Cluster) {
		for _, i := range replicas {
			c.Crash(i)
			t.Cleanup(func() { c.Reap(i) })
		}
	}
}

func hanging(i int) func(*testing.T, *understudytest.Cluster) {
	return func(t *testing.T, c *understudytest.Cluster) {
		c.Link(i).Partition()
		c.Network().Pause(hostOf(i))
		t.Cleanup(func() {
			c.Link(i).Heal()
			c.Network().Resume(hostOf(i))
		})
	}
}

// stopPrimary returns when the primary has begun its handover.
func stopPrimary(t *testing.T, c *understudytest.Cluster) {
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		_ = c.Replica(0).Stop(t.Context()) // the end of the test may interrupt the stop
	}()
	t.Cleanup(func() { <-stopped })

	for c.View().Primary.Name == hostOf(0) {
		time.Sleep(100 * time.Microsecond)
	}
}

func endStoreOutage(_ *testing.T, c *understudytest.Cluster) {
	c.Store().SetDown(true)
	c.Network().Partition(simnet.Link{From: hostOf(0), To: hostOf(1)})
	c.Network().Partition(simnet.Link{From: hostOf(1), To: hostOf(0)})
	time.Sleep(10 * time.Second)
	c.Store().SetDown(false)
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
}

// pause returns how long the first write after the failure takes. phase shifts the failure against
// the replicas' timers.
func (f failure) pause(t *testing.T, isStock, hasSilentClient bool, phase time.Duration) (took time.Duration) {
	synctest.Test(t, func(t *testing.T) {
		n := cmp.Or(f.replicas, 3)
		c := understudytest.New(t, n, registerCounter, append([]understudytest.Option{
			understudytest.Journals(journal.Sync), understudytest.Logger(verbose), understudytest.Load(fakeload.Quiet),
			understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)),
		}, f.options...)...)
		write := func(conn *grpc.ClientConn) {
			_, err := add(t.Context(), conn, "x")
			mustSucceed(t, err)
		}

		if hasSilentClient {
			write(c.Dial("silent"))
			time.Sleep(time.Second)
			c.Network().Pause("silent")
			defer c.Network().Resume("silent")
		}

		var conn *grpc.ClientConn
		if isStock {
			conn = c.DialStock("client", []int{n - 1})
		} else {
			conn = c.Dial("client")
		}
		write(conn)
		time.Sleep(time.Second + phase)
		write(conn) // its stamp begins a new read lease

		f.inject(t, c)
		began := time.Now()
		write(conn)
		took = time.Since(began)
	})
	return took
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

				var longest time.Duration
				for _, phase := range []time.Duration{0, 33 * time.Millisecond, 67 * time.Millisecond} {
					library := f.pause(t, false, hasSilentClient, phase)
					stock := f.pause(t, true, hasSilentClient, phase)
					longest = max(longest, library, stock)
					t.Logf("silent client %v: library client %v, stock client %v", hasSilentClient, library, stock)
				}

				isTooHigh := stated > 100*time.Millisecond && stated > longest+longest/4
				if longest > stated || isTooHigh {
					t.Errorf("silent client %v: calls wait up to %v, and the table says %v",
						hasSilentClient, longest, stated)
				}
			}
		})
	}
}
