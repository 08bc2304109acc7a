package replica_test

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// After etcd and all replicas are lost, the group is re-created from a journal, and its old clients
// receive DataLoss.
func TestRecoverFromJournalAfterEtcdLoss(t *testing.T) {
	t.Parallel()
	for name, mode := range map[string]replica.Option{
		"executes": replica.WithMinInSync(1), "warm": replica.WithPassive(replica.Warm),
		"cold": replica.WithPassive(replica.Cold),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				open := func(d *fakedisk.Disk) disks.Journal {
					t.Cleanup(d.Crash)
					return d.Open()
				}
				p := newTestEnv(t)
				old := fakedisk.New(disks.Sync, 0)
				a, ended := p.start("a", &recorder{}, replica.WithJournal(open(old)))
				waitFor(t, "primary", func() bool { return inSync(a) })
				conn := p.dial("client")
				var want []string
				for i := range 100 {
					want = append(want, fmt.Sprint(i))
					mustWrite(t, conn, want[i])
				}
				_ = a.Stop(t.Context())
				_ = <-ended
				old.CutPower()

				p.store.Restore(nil)
				state := &recorder{}
				b, _ := p.start("b", state, replica.WithJournal(open(fakedisk.New(disks.Sync, 0))),
					replica.WithRecoverFrom(open(old)), mode)
				if err := b.Ready(t.Context()); err != nil {
					t.Fatal(err)
				}
				if got := state.read(); !slices.Equal(got, want) {
					t.Errorf("recovered state = %q, want %q", got, want)
				}
				time.Sleep(time.Second)
				err := conn.Invoke(t.Context(), write, wrapperspb.String("lost"), new(wrapperspb.Int64Value))
				if status.Code(err) != codes.DataLoss {
					t.Errorf("old client got %v, want DataLoss", err)
				}
				mustWrite(t, p.dial("another"), "last")
				joiner := &recorder{}
				c, _ := p.start("c", joiner, replica.WithJournal(open(fakedisk.New(disks.Sync, 0))))
				if err := c.Ready(t.Context()); err != nil {
					t.Fatal(err)
				}
				waitFor(t, "agreement", func() bool { return slices.Equal(joiner.read(), append(want, "last")) })
			})
		})
	}
}
