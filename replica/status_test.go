package replica_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestHealthyGroupShowsNoWarningAboutAPastOutage(t *testing.T) {
	t.Parallel()
	for name, outage := range map[string]func(*understudytest.Cluster){
		"primary during a join": func(c *understudytest.Cluster) {
			c.Kill(2)
			c.LoseDisk(2)
			c.Start(2)
			c.Kill(0)
			c.Start(0)
		},
		"store": func(c *understudytest.Cluster) {
			c.Store().SetDown(true)
			time.Sleep(20 * time.Second)
			c.Store().SetDown(false)
		},
		"backups": func(c *understudytest.Cluster) {
			c.Kill(1)
			c.Kill(2)
			time.Sleep(20 * time.Second)
			c.Start(1)
			c.Start(2)
		},
		"power cut": func(c *understudytest.Cluster) {
			c.PowerCut(0, 1, 2)
			for i := range 3 {
				c.Start(2 - i)
				time.Sleep(10 * time.Second)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 3, registerRecorder, understudytest.Journals(journal.Sync))
				time.Sleep(time.Second)
				outage(c)
				time.Sleep(20 * time.Second)

				for i := range 3 {
					if s := c.Replica(i).Status(); s.NotReadyReason != "" || s.LastWarning.Text != "" {
						t.Errorf("%s: NotReadyReason = %q, LastWarning = %v", s.Name, s.NotReadyReason, s.LastWarning)
					}
				}
			})
		})
	}
}
