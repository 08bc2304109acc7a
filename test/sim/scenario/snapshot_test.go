package scenario

import (
	"bytes"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func saveSnapshot(t testing.TB, c *understudytest.Cluster, abortStreams bool) ([]byte, error) {
	var b bytes.Buffer
	stream, err := adminOf(t, c, c.Primary()).SaveSnapshot(t.Context(),
		&pb.SaveSnapshotRequest{Group: c.Replica(0).Status().Group, AbortStreams: abortStreams})
	if err == nil {
		err = snapshot.ReceiveChunks(&b, stream.Recv)
	}
	return b.Bytes(), err
}

// restoreSnapshot sends file to replica 0.
func restoreSnapshot(t testing.TB, c *understudytest.Cluster, file []byte) error {
	stream, err := adminOf(t, c, 0).RestoreSnapshot(t.Context())
	if err == nil {
		_ = stream.Send(&pb.RestoreSnapshotRequest{Group: c.Replica(0).Status().Group, Replaces: c.View().Group.ID})
		_ = stream.Send(&pb.RestoreSnapshotRequest{Chunk: file})
		_, err = stream.CloseAndRecv()
	}
	return err
}

// wantOutcome fails the test unless err contains text, or is nil if text is empty.
func wantOutcome(t *testing.T, err error, text string) {
	t.Helper()
	if (err == nil) != (text == "") || err != nil && !strings.Contains(err.Error(), text) {
		t.Fatalf("got error %v, want %q", err, text)
	}
}

// loseDisks restarts both replicas with empty disks.
func (g *scriptGroup) loseDisks(d disks.Durability) {
	g.kill(0, 1)
	g.disks = [2]*fakedisk.Disk{fakedisk.New(d, 0), fakedisk.New(d, 0)}
	time.Sleep(3 * time.Second)
	g.Start(0)
	g.Start(1)
	time.Sleep(time.Second)
}

func TestSnapshotRestoreKeepsStateAndTimers(t *testing.T) {
	for name, tc := range map[string]struct {
		durability disks.Durability
		option     replica.Option
	}{
		"two copies": {disks.Sync, replica.WithMinInSync(2)},
		"warm":       {disks.Async, replica.WithPassive(replica.Warm)},
		"cold":       {disks.Sync, replica.WithPassive(replica.Cold)},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newScriptGroup(t, nil, tc.durability, tc.option)
				g.run("add:a timer:add:b")
				file, err := saveSnapshot(t, g.Cluster, false)
				wantOutcome(t, err, "")
				conn := g.dial()
				_, err = runScript(conn, time.Second, "add:lost")
				wantOutcome(t, err, "")
				g.loseDisks(tc.durability)
				wantOutcome(t, restoreSnapshot(t, g.Cluster, file), "")
				g.AwaitInSync(2)
				time.Sleep(time.Second)
				for _, want := range []codes.Code{codes.DataLoss, codes.OK} {
					if _, err := runScript(conn, time.Minute, "add:c"); status.Code(err) != want {
						t.Errorf("an old client got %v, want %v", err, want)
					}
				}
				g.restart()
				g.wantItems("a b c")
			})
		})
	}
}

func TestSnapshotRestoreCompletesParkedTurns(t *testing.T) {
	withRows(t, func(t *testing.T, g *rowGroup) {
		g.want(rowsRun, "a", "add:2", "2")
		_, _ = g.call(time.Second, rowsRun, "b", "add:1 hold effect")
		file, err := saveSnapshot(t, g.Cluster, false)
		wantOutcome(t, err, "")
		g.Kill(0)
		g.Kill(1)
		time.Sleep(3 * time.Second)
		g.release()
		g.Start(0)
		time.Sleep(time.Second)
		wantOutcome(t, restoreSnapshot(t, g.Cluster, file), "")
		g.conn = g.Dial("later")
		g.want(rowsGet, "a,b", "", "21")
		g.wantEffects(2)
	})
}

// The caller's later calls must not be mistaken for those that it made after the snapshot.
func TestSnapshotRestoreWithNestedCalls(t *testing.T) {
	for restored, want := range map[string]string{"caller": "a b c", "callee": "a c"} {
		t.Run(restored, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				callee := newScriptGroup(t, nil, disks.Sync)
				caller := newScriptGroup(t, callee, disks.Sync)
				g := map[string]*scriptGroup{"caller": caller, "callee": callee}[restored]
				caller.run("call:add:a")
				file, err := saveSnapshot(t, g.Cluster, false)
				wantOutcome(t, err, "")
				caller.run("call:add:b")
				g.loseDisks(disks.Sync)
				wantOutcome(t, restoreSnapshot(t, g.Cluster, file), "")
				caller.run("call:add:c")
				callee.wantItems(want)
			})
		})
	}
}

// The original group completes the snapshot's calls before it fails. The restored group repeats
// none, whether or not the callee still has the sessions.
func TestSnapshotRestoreWithCallsInFlight(t *testing.T) {
	for _, outage := range []time.Duration{3 * time.Second, 40 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			x, y := newInterpreters(t, false)
			toX := x.Dial("client")
			replies := simnet.Link{From: "replica0", To: "x0"}
			wantRow(t, "", toX, "warm", "call warm", "post warm")
			time.Sleep(10 * time.Millisecond)
			y.Network().Partition(replies)
			var wg sync.WaitGroup
			wg.Go(func() { wantRow(t, "once,", toX, "parked", "call row add once") })
			wantRow(t, "", toX, "key", "post log add sent")
			time.Sleep(100 * time.Millisecond)
			wantRow(t, "", toX, "key", "post log add queued")
			file, err := saveSnapshot(t, x, false)
			wantOutcome(t, err, "")
			y.Network().Heal(replies)
			wg.Wait()
			wantRow(t, "", toX, "warm", "call warm")
			time.Sleep(time.Second)
			x.Kill(1)
			x.Kill(0)
			time.Sleep(outage)
			x.Start(0)
			time.Sleep(time.Second)
			wantOutcome(t, restoreSnapshot(t, x, file), "")
			time.Sleep(3 * time.Second)
			toY := y.Dial("client")
			wantRow(t, "once,", toY, "row")
			wantRow(t, "sent,queued,", toY, "log")
			if got := primaryStatus(x).Outbox; got.Dead == 0 {
				t.Errorf("the outbox is %+v, want a dead letter for the call without a ticket", got)
			}
		})
	}
}

// A handler is in a side effect at the snapshot, and the original group then makes its calls.
func TestSnapshotRestoreRepeatsNoCallOfAnUnfinishedHandler(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		x, y := newInterpreters(t, false)
		toX := x.Dial("client")
		toY := y.Dial("client")
		wantRow(t, "", toX, "warm", "call warm", "post warm")
		var wg sync.WaitGroup
		wg.Go(func() { wantRow(t, "once,", toX, "a", "wait 1s", "call called add once") })
		wg.Go(func() { wantRow(t, "", toX, "b", "wait 1s", "post posted add once") })
		time.Sleep(100 * time.Millisecond)
		file, err := saveSnapshot(t, x, false)
		mustSucceed(t, err)
		wg.Wait()
		time.Sleep(time.Second)
		x.Kill(1)
		x.Kill(0)
		time.Sleep(3 * time.Second)
		x.Start(0)
		x.Start(1)
		time.Sleep(time.Second)
		mustSucceed(t, restoreSnapshot(t, x, file))
		// New calls must not get the seqNums that the original group used after the snapshot.
		wantRow(t, "once,new,", x.Dial("later"), "c", "post posted add new", "call called add new")
		time.Sleep(time.Second)
		wantRow(t, "once,new,", toY, "posted")
		if got := primaryStatus(x).Outbox; got.Dead != 1 {
			t.Errorf("the outbox is %+v, want a dead letter", got)
		}
	})
}

func TestSnapshotAbortsStreamsOnlyOnRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		g.openStream("add:cleanup")
		_, err := saveSnapshot(t, g.Cluster, false)
		wantOutcome(t, err, scriptOpen)
		g.wantItems("")
		_, err = saveSnapshot(t, g.Cluster, true)
		wantOutcome(t, err, "")
		g.wantItems("cleanup")
	})
}

func TestSnapshotRestoreRefusalsChangeNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		g.run("add:a")
		file, err := saveSnapshot(t, g.Cluster, false)
		wantOutcome(t, err, "")
		wantOutcome(t, restoreSnapshot(t, g.Cluster, file), "still has state")
		g.loseDisks(disks.Sync)
		empty := func(h *pb.SnapshotHeader) []byte {
			var b bytes.Buffer
			h.GroupId = 1
			h.Secret = make([]byte, 32)
			wantOutcome(t, snapshot.Write(&b, h, func(w io.Writer) error {
				return checkpoint.Write(w, nil, func(io.Writer) error { return nil })
			}, nil), "")
			return b.Bytes()
		}
		before := g.View().Group
		for cause, bad := range map[string][]byte{
			"truncated":         file[:len(file)-1],
			"not an Understudy": file[1:],
			"belongs to group":  empty(&pb.SnapshotHeader{Group: "other"}),
			"service versions":  empty(&pb.SnapshotHeader{Group: "test", Versions: new("9")}),
			"protocol is 99":    empty(&pb.SnapshotHeader{Group: "test", Protocol: 99}),
			"Restore: EOF":      empty(&pb.SnapshotHeader{Group: "test"}),
		} {
			wantOutcome(t, restoreSnapshot(t, g.Cluster, bad), cause)
			time.Sleep(time.Second)
			if g.View().Group != before {
				t.Fatalf("%s: the group was replaced", cause)
			}
		}
		wantOutcome(t, restoreSnapshot(t, g.Cluster, file), "")
		g.wantItems("a")
	})
}

func TestRestoreWaitsForRegistrationsToExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newScriptGroup(t, nil, disks.Sync)
		g.run("add:a")
		g.kill(0, 1)
		g.old = g.disks[0]
		g.disks[0] = fakedisk.New(disks.Sync, 0)
		g.start(0)
		mustSucceed(t, g.restored())
		g.wantItems("a")
	})
}

func TestForceRecoverWithTwoLostDisks(t *testing.T) {
	for minInSync := 1; minInSync <= 2; minInSync++ {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
				understudytest.Journals(disks.Async), understudytest.Logger(verbose),
				understudytest.ReplicaOptions(replica.WithMinInSync(minInSync)))
			time.Sleep(time.Second)
			c.PowerCut(0, 1, 2)
			c.Start(2)
			for c.Replica(2).Status().Role != replica.RoleTakingOver {
				time.Sleep(100 * time.Millisecond)
			}
			lost := []string{"replica0", "replica1"}
			began := time.Now()
			for i, name := range lost {
				resp, err := adminOf(t, c, 2).ForceRecover(t.Context(),
					&pb.ForceRecoverRequest{Group: "test", Replica: name})
				if err != nil || !slices.Equal(resp.GetMissing(), lost[i+1:]) {
					t.Errorf("ForceRecover(%s) = %v, %v", name, resp, err)
				}
			}
			if d := time.Since(began); d >= 5*time.Second {
				t.Errorf("the recovery took %v, longer than understudyctl's default timeout", d)
			}
		})
	}
}

func TestForceRecoverAcceptsStaleJournal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackCluster(t, understudy.Stable, disks.Sync)
		c.shutDown(false, 2, 1)
		old := c.disks[0].Snapshot()
		c.write(5)
		c.shutDown(true, 0)
		c.disks[0] = old
		c.count -= 5
		c.boot(2*time.Second, 0)
		c.wantRefusal()
		for _, want := range []string{"", "has not rejected its journal"} {
			_, err := adminOf(t, c.Cluster, 0).ForceRecover(t.Context(),
				&pb.ForceRecoverRequest{Group: "test", AcceptStale: true})
			wantOutcome(t, err, want)
		}
		c.write(1)
	})
}
