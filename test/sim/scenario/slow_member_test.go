package scenario

import (
	"fmt"
	"regexp"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The primary names a slow member and the cause while the fault lasts, and does not evict it.
func TestStatusNamesSlowMember(t *testing.T) {
	for _, tc := range []struct {
		host          string
		disk, network time.Duration
		want          string
	}{
		{host: "replica1", disk: 250 * time.Millisecond, want: `^\[\{replica1 disk 2\d\d`},
		{host: "replica1", disk: 30 * time.Millisecond, want: `^\[\{replica1 disk 3\d`},
		{host: "replica0", disk: 250 * time.Millisecond, want: `^\[\{replica0 disk 2\d\d`},
		{host: "replica2", network: 120 * time.Millisecond, want: `^\[\{replica2 network 12\d`},
		{host: "replica1", disk: 5 * time.Millisecond, network: 40 * time.Millisecond, want: `^\[\]$`},
	} {
		synctest.Test(t, func(t *testing.T) {
			disk := fakedisk.New(journal.Sync, 0)
			t.Cleanup(disk.Crash)
			c := understudytest.New(t, 3, registerLedger, understudytest.Level(understudy.Stable),
				understudytest.Journals(journal.Sync), understudytest.Logger(verbose),
				understudytest.EachReplica(func(host string) []replica.Option {
					if host != tc.host {
						return nil
					}
					return []replica.Option{replica.WithJournal(disk.Open())}
				}))
			d := drill{c, startLoad(t, c, 1, 200*time.Millisecond), c.View()}
			link := simnet.Link{From: tc.host, To: "replica0"}
			disk.SetLatency(tc.disk)
			d.Network().Slow(link, tc.network)
			time.Sleep(5 * time.Second)
			slow := d.Replica(0).Status().Slow
			if len(slow) > 1 || !regexp.MustCompile(tc.want).MatchString(fmt.Sprint(slow)) {
				t.Errorf("%+v: Slow = %v", tc, slow)
			}
			disk.SetLatency(0)
			d.Network().Slow(link, 0)
			time.Sleep(5 * time.Second)
			if slow := d.Replica(0).Status().Slow; len(slow) > 0 {
				t.Errorf("%+v: Slow = %v after the fault", tc, slow)
			}
			d.wantUndisturbed(time.Second)
		})
	}
}
