package replica_test

import (
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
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

// Nobody reads the status between the two incidents.
func TestPastWarningDoesNotReturnInALaterIncident(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerRecorder, understudytest.Journals(journal.Sync))
		c.Store().SetDown(true)
		time.Sleep(20 * time.Second)
		c.Store().SetDown(false)
		time.Sleep(2 * time.Minute)

		c.Kill(2)
		time.Sleep(10 * time.Second)
		if w := c.Replica(0).Status().LastWarning; w.Text != "" {
			t.Errorf("LastWarning = %v, want none", w)
		}
	})
}

// hungRestore is a state whose Restore blocks until done is closed.
type hungRestore struct {
	replica.Snapshotter
	done <-chan struct{}
}

func (h hungRestore) Restore(r io.Reader) error {
	<-h.done
	return h.Snapshotter.Restore(r)
}

func TestPrimaryShowsWhyANewReplicaCannotJoin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		done := make(chan struct{})
		c := understudytest.New(t, 1, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			return hungRestore{registerRecorder(s), done}
		})
		c.Start(c.AddReplica())
		time.Sleep(time.Second)
		link := simnet.Link{From: "replica1", To: "replica0"}
		c.Network().Partition(link)
		time.Sleep(2 * time.Minute)

		if w := c.Replica(0).Status().LastWarning; !strings.Contains(w.Text, "disconnected joiner") {
			t.Errorf("LastWarning = %v, want the joiner's failure", w)
		}

		close(done)
		c.Network().Heal(link)
		c.AwaitInSync(2)
		time.Sleep(time.Second)
		if w := c.Replica(0).Status().LastWarning; strings.Contains(w.Text, "joiner") {
			t.Errorf("LastWarning = %v, but the replica has joined", w)
		}
	})
}
