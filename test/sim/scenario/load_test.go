package scenario

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// unreadableNotepad is a release that cannot decode the state.
type unreadableNotepad struct{ notepad }

func (*unreadableNotepad) Restore(io.Reader) error { return errors.New("unknown encoding") }

func TestFailedLoadNamesItsCause(t *testing.T) {
	t.Parallel()
	unreadable := understudytest.Release{RegisterState: func(s grpc.ServiceRegistrar) replica.Snapshotter {
		n := new(unreadableNotepad)
		s.RegisterService(&notepadDesc, &n.notepad)
		return n
	}}
	for name, opts := range map[string][]replica.Option{"active": nil, "cold": {replica.WithPassive(replica.Cold)}} {
		t.Run("restart/"+name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newNotepadGroup(t, false, opts)
				g.killAll()
				var reasons []string
				for i := range 3 {
					g.StartRelease(i, unreadable)
				}
				time.Sleep(5 * time.Second)
				for i := range 3 {
					reasons = append(reasons, g.Replica(i).Status().NotReadyReason)
				}
				wantCause(t, reasons, "unknown encoding")
				g.killAll()
			})
		})
		t.Run("restore/"+name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newNotepadGroup(t, false, opts)
				snapshot, err := g.SaveSnapshot()
				mustSucceed(t, err)
				g.killAll()
				clear(g.disks)
				g.StartRelease(0, unreadable)

				wantCause(t, g.RestoreSnapshot(0, snapshot)(), "unknown encoding")
				time.Sleep(5 * time.Second)
				wantCause(t, g.Replica(0).Status().NotReadyReason, "unknown encoding")
			})
		})
	}
}

func TestAdditionalIndexMustFitTheQuota(t *testing.T) {
	t.Parallel()
	const quota = 1 << 20
	desc := notepadDesc
	desc.Streams = nil
	empty := understudy.NewTable[*script]("empty")
	release := func(quota int, indexes ...understudy.Declaration) understudytest.Release {
		return understudytest.Release{
			Register: func(s grpc.ServiceRegistrar) { s.RegisterService(&desc, &notepad{hasTables: true}) },
			Tables:   append(indexes, rowTable, empty, understudy.NewIndex(rowTable, 0, "value")),
			Options:  []replica.Option{replica.WithStateQuota(quota)},
		}
	}
	additional := understudy.NewIndex(rowTable, 0, "-value")

	for _, opts := range [][]replica.Option{nil, {replica.WithPassive(replica.Cold)}} {
		for _, replicas := range []int{2, 3} { // one of two stays in-sync, and restarts from its journal
			t.Run(fmt.Sprintf("cold=%v/replicas=%d", opts != nil, replicas), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := release(quota).Start(t, replicas, understudytest.Journals(disks.Sync),
						understudytest.Logger(verbose), understudytest.ReplicaOptions(opts...))
					c.SetMinInSync(2)
					conn := c.Dial("client")
					text := wrapperspb.String(strings.Repeat("x", quota/32))
					for range 12 {
						mustSucceed(t, conn.Invoke(t.Context(), notepadAdd, text, new(script)))
					}
					c.AwaitExecuted()

					c.Stop(1)
					c.StartRelease(1, release(quota, additional))
					for range 100 {
						time.Sleep(20 * time.Millisecond)
						if s := c.Replica(1).Status(); s.NotReadyReason == "" {
							t.Fatalf("the replica is ready with %+v", s.State)
						}
					}
					wantCause(t, c.Replica(1).Status().NotReadyReason, `index (-value) of table "rows"`, "quota")

					mustSucceed(t, c.Deploy(release(2*quota, additional), 1))
					// The group is full with this quota. An index without entries adds nothing.
					mustSucceed(t, c.Deploy(release(quota*3/4), 1))
					mustSucceed(t, c.Deploy(release(quota*3/4, understudy.NewIndex(empty, 0, "value")), 1))
				})
			})
		}
	}
}
