package scenario

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/archive"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// diskGroup is a group of three counters at Stable. A replica that starts opens its entry in disks,
// or has no journal if that is nil.
type diskGroup struct {
	*understudytest.Cluster
	t     *testing.T
	disks map[string]*fakedisk.Disk
	log   logRecorder
}

func newDiskGroup(t *testing.T, d disks.Durability, opts ...replica.Option) *diskGroup {
	g, journals := newDisks(t, d)
	g.Cluster = understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable), g.log.option(),
		understudytest.ReplicaOptions(opts...), journals)
	return g
}

// newDisks returns a diskGroup without a cluster, and the option that gives a cluster its disks.
func newDisks(t *testing.T, d disks.Durability) (*diskGroup, understudytest.Option) {
	g := &diskGroup{t: t, disks: map[string]*fakedisk.Disk{}}
	for i := range 3 {
		g.replaceDisk(i, d)
	}
	t.Cleanup(func() {
		for i := range 3 {
			g.replaceDisk(i, disks.InMemory)
		}
	})
	return g, understudytest.EachReplica(func(host string) []replica.Option {
		if g.disks[host] == nil {
			return nil
		}
		return []replica.Option{replica.WithJournal(g.disks[host].Open())}
	})
}

func (g *diskGroup) disk(i int) *fakedisk.Disk { return g.disks[fmt.Sprint("replica", i)] }

// replaceDisk gives the next process of replica i an empty disk, or none for InMemory.
func (g *diskGroup) replaceDisk(i int, d disks.Durability) {
	if old := g.disk(i); old != nil {
		old.Crash()
	}
	host := fmt.Sprint("replica", i)
	if delete(g.disks, host); d != disks.InMemory {
		g.disks[host] = fakedisk.New(d, time.Millisecond)
	}
}

func (g *diskGroup) wantAdd(conn *grpc.ClientConn, want int) {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(g.t.Context(), time.Minute)
	defer cancel()
	if n, err := add(ctx, conn, "x"); int(n) != want || err != nil {
		g.t.Fatalf("add() = %d, %v; want %d", n, err, want)
	}
}

// rescue saves a snapshot from replica i, and restores the group from it on new disks.
func (g *diskGroup) rescue(i int) {
	g.t.Helper()
	var file bytes.Buffer
	stream, err := adminOf(g.t, g.Cluster, i).SaveSnapshot(g.t.Context(), &pb.SaveSnapshotRequest{Group: "test"})
	if err == nil {
		err = archive.ReceiveChunks(&file, stream.Recv)
	}
	wantOutcome(g.t, err, "")
	for i := range 3 {
		g.Kill(i)
		g.replaceDisk(i, disks.Sync)
	}
	time.Sleep(5 * time.Second) // the registrations expire
	g.Start(0)
	time.Sleep(time.Second)
	wantOutcome(g.t, restoreSnapshot(g.t, g.Cluster, file.Bytes()), "")
}

func TestReplicasKeepTheirStateIfAllJournalsFail(t *testing.T) {
	for _, order := range [][]int{{0, 1, 2}, {2, 1, 0}} {
		synctest.Test(t, func(t *testing.T) {
			g := newDiskGroup(t, disks.Sync)
			conn := g.Dial("client")
			g.wantAdd(conn, 1)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			inFlight := make(chan error, 1)
			for k, i := range order {
				if g.disk(i).Break(); k == 0 {
					go func() { _, err := add(ctx, conn, "x"); inFlight <- err }()
				}
				time.Sleep(125 * time.Millisecond) // a journal notices a deleted directory within 250 ms
			}
			if <-inFlight == nil {
				t.Error("a write succeeded although no journal has it")
			}
			time.Sleep(time.Minute)
			for i := range 3 {
				if s := g.Replica(i).Status(); !strings.Contains(s.NotReadyReason, "its journal has failed") {
					t.Fatalf("replica %d is %v: %s; want it to keep running", i, s.Role, s.NotReadyReason)
				}
				g.log.want(t, "level=ERROR", "snapshot save", fmt.Sprint("replica=replica", i))
			}
			ctx, cancel = context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if _, err := add(ctx, conn, "x"); status.Code(err) != codes.Unavailable ||
				!strings.Contains(err.Error(), "journal has failed") {
				t.Errorf("got error %v, want Unavailable because of the journal", err)
			}
			g.rescue(0)
			if n, err := add(t.Context(), g.Dial("another"), "x"); n < 2 || n > 3 || err != nil {
				t.Errorf("add() = %d, %v; want 2, or 3 with the write whose outcome was unknown", n, err)
			}
		})
	}
}

func TestBackupWithFailedJournalSavesSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDiskGroup(t, disks.Sync)
		g.wantAdd(g.Dial("client"), 1)
		g.Kill(2)
		g.disk(1).Break()
		g.Crash(0)
		time.Sleep(time.Minute)
		g.rescue(1)
		g.wantAdd(g.Dial("another"), 2)
	})
}

func TestReplicaWithFailedJournalExitsOnceAnotherCanServe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDiskGroup(t, disks.Sync)
		conn := g.Dial("client")
		g.Kill(1)
		g.Kill(2)
		g.wantAdd(conn, 1)
		g.disk(0).Break()
		time.Sleep(10 * time.Second)
		g.Start(1)
		time.Sleep(10 * time.Second)
		g.wantAdd(conn, 2)
		wantOutcome(t, g.AwaitExit(0), "the disk is broken")
	})
}
