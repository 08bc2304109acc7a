package scenario

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// rollbackCluster is a group of three whose disks a test can replace with older copies.
type rollbackCluster struct {
	*understudytest.Cluster
	t       *testing.T
	disks   [3]*fakedisk.Disk
	options []replica.Option
	log     logRecorder
	count   int64 // number of acknowledged writes
}

func newRollbackCluster(
	t *testing.T, level understudy.Level, durability disks.Durability, options ...replica.Option,
) *rollbackCluster {
	c := &rollbackCluster{t: t, options: options}
	for i := range c.disks {
		c.disks[i] = fakedisk.New(durability, 0)
		t.Cleanup(func() { c.disks[i].Crash() })
	}
	c.Cluster = understudytest.New(t, 3, registerCounter, understudytest.Level(level), c.log.option(), minInSync(1),
		understudytest.EachReplica(func(host string) []replica.Option {
			return append(slices.Clone(c.options), replica.WithJournal(c.disks[host[len(host)-1]-'0'].Open()))
		}))
	t.Cleanup(func() {
		if t.Failed() {
			lines := c.log.lines()
			t.Log(strings.Join(lines[:min(len(lines), 80)], ""))
		}
	})
	c.write(3)
	return c
}

// write makes n writes and checks that no earlier one is lost. Its client then disconnects, so that
// only the disks have the requests.
func (c *rollbackCluster) write(n int) {
	c.t.Helper()
	conn := c.Dial("client")
	for range n {
		c.count++
		if got, err := add(c.t.Context(), conn, "x"); got != c.count || err != nil {
			c.t.Fatalf("write returned %d, %v; want %d", got, err, c.count)
		}
	}
	_ = conn.Close()
	time.Sleep(300 * time.Millisecond)
}

// checkpoint makes all replicas write a checkpoint. Passive backups fetch one every 10 s.
func (c *rollbackCluster) checkpoint() {
	for _, full := range []bool{true, false} {
		for _, d := range c.disks {
			d.Fill(full)
		}
		time.Sleep(100 * time.Millisecond) // not long enough to cause a handover
	}
	time.Sleep(300 * time.Millisecond)
	if c.View().Replicas[0].Passive {
		time.Sleep(11 * time.Second)
	}
}

// outage cuts the power of all replicas, and waits until their registrations have expired.
func (c *rollbackCluster) outage() {
	for i, d := range c.disks {
		c.Crash(i)
		d.CutPower()
	}
	c.PowerCut(0, 1, 2)
	time.Sleep(3 * time.Second)
}

func (c *rollbackCluster) boot(delay time.Duration, order ...int) {
	for _, i := range order {
		c.Start(i)
		time.Sleep(delay)
	}
}

// checkIntact checks that all replicas are in sync and that no write was lost.
func (c *rollbackCluster) checkIntact() {
	c.t.Helper()
	c.Primary()
	c.write(1)
	c.AwaitInSync(3)
	if lines := c.log.lines("set aside"); len(lines) > 0 {
		c.t.Errorf("a journal was set aside: %s", lines)
	}
}

func TestStaleDirectoryLosesNothing(t *testing.T) {
	for _, tc := range []struct {
		name                        string
		stale                       []int // replica 0 is the first primary
		async, logOnly, handover    bool
		restart, simultaneous, late bool
		options                     []replica.Option
	}{
		{name: "backup", stale: []int{2}},
		{name: "primary", stale: []int{0}},
		{name: "two of three", stale: []int{0, 2}},
		{name: "simultaneous boots", stale: []int{0, 2}, simultaneous: true},
		{name: "no checkpoint", stale: []int{0, 2}, logOnly: true},
		{name: "earlier epoch", stale: []int{0, 2}, handover: true},
		{name: "earlier epoch without checkpoint", stale: []int{0}, handover: true, logOnly: true},
		{name: "earlier incarnation", stale: []int{2}, restart: true},
		{name: "async", stale: []int{0, 2}, async: true},
		{name: "async primary", stale: []int{0}, async: true},
		{name: "late boots", stale: []int{0, 2}, late: true},
		{name: "MinInSync", stale: []int{0, 2}, options: []replica.Option{replica.WithMinInSync(2)}},
		{name: "warm", stale: []int{0}, options: []replica.Option{replica.WithPassive(replica.Warm)}},
		{name: "cold", stale: []int{2}, options: []replica.Option{replica.WithPassive(replica.Cold)}},
	} {
		for _, order := range [][]int{{0, 1, 2}, {2, 0, 1}, {1, 2, 0}} {
			t.Run(fmt.Sprint(tc.name, order), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					level := understudy.Stable
					durability := disks.Sync
					if tc.async {
						level = understudy.Reflected
						durability = disks.Async
					}
					delay := 2 * time.Second
					backUp := (*fakedisk.Disk).Snapshot
					if tc.simultaneous {
						delay = 0
					} else if tc.late {
						delay = 15 * time.Second
						backUp = (*fakedisk.Disk).Copy
					}
					c := newRollbackCluster(t, level, durability, tc.options...)
					restored := c.disks
					for _, i := range tc.stale {
						restored[i] = backUp(c.disks[i])
						c.write(3)
					}
					if tc.handover {
						c.handOver()
					}
					if tc.restart {
						c.Kill(2)
						c.boot(3*time.Second, 2)
					}
					c.write(3)
					if !tc.logOnly {
						c.checkpoint()
					}
					c.outage()
					c.disks = restored
					c.boot(delay, order...)
					c.checkIntact()
				})
			})
		}
	}
}

func (c *rollbackCluster) handOver() {
	c.t.Helper()
	if err := c.Replica(c.Primary()).Handover(c.t.Context(), ""); err != nil {
		c.t.Fatal(err)
	}
}

// rollBack causes an outage, after which replica 2 is missing the last five writes.
func (c *rollbackCluster) rollBack(checkpoint bool) {
	old := c.disks[2].Snapshot()
	c.write(5)
	if checkpoint {
		c.checkpoint()
	}
	c.outage()
	c.disks[2] = old
}

// A replica with a stale data directory takes over. A peer with current data answers it, and
// crashes again before the takeover is complete.
func TestStaleReplicaWaitsForPeerThatFailsAgain(t *testing.T) {
	for checkpoint, absence := range map[bool]time.Duration{true: 30 * time.Second, false: 12 * time.Second} {
		t.Run(fmt.Sprint("checkpoint=", checkpoint), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newRollbackCluster(t, understudy.Stable, disks.Sync)
				c.rollBack(checkpoint)
				c.boot(2*time.Second, 2, 0)
				c.Kill(0)
				time.Sleep(absence)
				c.boot(time.Second, 0, 1)
				c.checkIntact()
			})
		})
	}
}

// A replica whose volume was rolled back cannot detect that, and serves if it stays alone. The
// intact journals must survive an operator's consent to the loss, also if the group has moved far
// beyond their last entry.
func TestJournalAheadIsSetAside(t *testing.T) {
	for _, checkpoint := range []bool{false, true} {
		t.Run(fmt.Sprint("checkpoint=", checkpoint), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newRollbackCluster(t, understudy.Stable, disks.Sync)
				c.rollBack(checkpoint)
				acknowledged := c.count
				c.boot(15*time.Second, 2)

				c.disks[0].Fill(true)
				c.boot(5*time.Second, 0)
				c.acceptStale()
				time.Sleep(time.Second)
				c.log.want(t, "cannot set aside")
				if inSync := c.View().InSync; len(inSync) != 1 {
					t.Fatalf("in-sync set = %v, want replica 0 excluded until its journal is set aside", inSync)
				}
				c.disks[0].Fill(false)
				c.AwaitInSync(2)

				c.count -= 5
				for range 3 {
					c.write(10)
					c.handOver()
				}
				c.Start(1)
				c.AwaitInSync(3)
				c.outage()
				for i, d := range c.disks[:2] {
					c.log.want(t, "level=ERROR", "journal is ahead", fmt.Sprint("replica=replica", i))
					if n := len(d.Aside()); n != 1 {
						t.Fatalf("replica %d has set aside %d journals, want 1", i, n)
					}
				}

				c.restoreFrom(c.disks[1].Aside()[0], 1)
				c.count = acknowledged
				c.write(1)
			})
		})
	}
}

// A data directory from before the replica last rejoined counts as a lost disk. With Async
// journals, an operator must then force the recovery.
func TestEarlierIncarnationNeedsOperatorWithAsync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackCluster(t, understudy.Stable, disks.Async)
		old := c.disks[0].Snapshot()
		c.Kill(0)
		c.boot(3*time.Second, 0)
		c.write(3)
		c.outage()
		c.disks[0] = old
		c.boot(2*time.Second, 0, 1, 2)
		c.log.want(t, "earlier incarnation")
		forceRecover(t, c.Cluster)
		c.checkIntact()
	})
}

func TestStaleReplicaWaitsForMinInSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackCluster(t, understudy.Stable, disks.Sync, replica.WithMinInSync(2))
		c.rollBack(true)
		c.boot(20*time.Second, 2, 0, 1)
		c.checkIntact()
	})
}
