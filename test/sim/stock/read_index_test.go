package stock

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func TestReadsNeedNoLogEntry(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t, understudytest.Journals(journal.Sync))
		for i := range 3 {
			conn := c.DialStock("client", []int{i})
			expect(t, call(conn, "Count", ""), "0//")
			ordered := c.Replica(0).Status().Ordered

			var readers sync.WaitGroup
			for n := range 20 {
				readers.Go(func() {
					time.Sleep(time.Duration(n) * 70 * time.Microsecond) // some arrive during a round
					began := time.Now()
					got := call(conn, "Count", "")
					if took := time.Since(began); got != "0//" || took > 10*time.Millisecond {
						t.Errorf("a read through replica %d returned %q after %v", i, got, took)
					}
				})
			}
			readers.Wait()
			expect(t, fmt.Sprint(c.Replica(0).Status().Ordered-ordered, " entries"), "0 entries")
		}
	})
}

func TestReadWaitsForASilentBackupUntilItIsEvicted(t *testing.T) {
	for _, link := range []simnet.Link{{From: "replica0", To: "replica2"}, {From: "replica2", To: "replica0"}} {
		t.Run("from "+link.From, func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newLedgers(t)
				conn := c.DialStock("client", []int{0})
				expect(t, call(conn, "Count", ""), "0//")

				c.Network().Partition(link)
				began := time.Now()
				expect(t, call(conn, "Count", ""), "0//")
				expect(t, fmt.Sprint(len(c.View().InSync), " in-sync"), "2 in-sync")
				if took := time.Since(began); took > 700*time.Millisecond {
					t.Errorf("the read took %v", took)
				}
				c.Kill(2)
			})
		})
	}
}

func TestReadRoundSurvivesItsStream(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		conn := c.DialStock("client", []int{0})
		expect(t, call(conn, "Count", ""), "0//")

		link := simnet.Link{From: "replica0", To: "replica2"}
		c.Network().Partition(link)
		read := async(func() string { return call(conn, "Count", "") })
		time.Sleep(10 * time.Millisecond)
		c.Network().Reset(link.From, link.To)
		c.Network().Heal(link)
		expect(t, <-read, "0//")
		expect(t, fmt.Sprint(len(c.View().InSync), " in-sync"), "3 in-sync")
	})
}
