package replica_test

import (
	"fmt"
	"io"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/restore"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/wire"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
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
				reserved, err := restore.Reservation{Protocol: wire.Protocol}.Create(t.Context(),
					p.store.Client("test"), p.store.State("test"))
				if err != nil {
					t.Fatal(err)
				}
				state := &recorder{}
				p.start("b", state, replica.WithJournal(open(fakedisk.New(disks.Sync, 0))), mode)
				time.Sleep(time.Second)
				b, _ := p.store.State("test").Replica("b")
				admin, err := grpc.NewClient("passthrough:///"+b.PeerAddr,
					grpc.WithContextDialer(p.net.Dialer("operator")),
					grpc.WithTransportCredentials(insecure.NewCredentials()))
				if err != nil {
					t.Fatal(err)
				}
				defer admin.Close()
				contents, err := open(old).Load()
				if err != nil {
					t.Fatal(err)
				}
				_, err = restore.Upload(t.Context(), pb.NewAdminClient(admin), "test", reserved,
					func(w io.Writer) error { return restore.WriteJournal(w, contents) })
				if err != nil {
					t.Fatal(err)
				}
				if got := state.read(); !slices.Equal(got, want) {
					t.Errorf("recovered state = %q, want %q", got, want)
				}
				time.Sleep(time.Second)
				err = conn.Invoke(t.Context(), write, wrapperspb.String("lost"), new(wrapperspb.Int64Value))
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
