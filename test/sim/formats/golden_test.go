package formats

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/disk"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest"
)

// checkGolden starts each service from its journal and from its snapshot, and checks its state.
func checkGolden(t *testing.T, dir string) {
	t.Run("wire", func(t *testing.T) { checkWire(t, filepath.Join(dir, wireFile)) })
	for source, start := range map[string]starter{"journal": recoverJournal, "snapshot": restoreSnapshot} {
		t.Run(tablesDir+"/"+source, func(t *testing.T) {
			f := readFiles(t, filepath.Join(dir, tablesDir))
			synctest.Test(t, func(t *testing.T) { checkStore(t, f, start) })
		})
		for name, kind := range notebookKinds {
			t.Run(name+"/"+source, func(t *testing.T) {
				f := readFiles(t, filepath.Join(dir, name))
				synctest.Test(t, func(t *testing.T) { checkNotebook(t, f, start, kind) })
			})
		}
	}
}

// files holds the golden files of one service.
type files struct {
	journal  savedJournal
	record   record.Record
	snapshot []byte
	archive  *snapshot.File // of snapshot
}

func readFiles(t *testing.T, dir string) (f files) {
	check(t, disk.Inspect(filepath.Join(dir, journalDir), func(c journal.Contents, _ string) error {
		f.journal = saveJournal(t, c)
		return nil
	}))
	stored, err := os.ReadFile(filepath.Join(dir, recordFile))
	check(t, err)
	f.record, err = record.Decode(recordFile, string(stored))
	check(t, err)
	f.snapshot, err = os.ReadFile(filepath.Join(dir, snapshotFile))
	check(t, err)
	f.archive, err = snapshot.Open(io.NewSectionReader(bytes.NewReader(f.snapshot), 0, int64(len(f.snapshot))))
	check(t, err)
	return f
}

// advanceClock sets the fake time to the moment at which the files were written.
func (f files) advanceClock() { time.Sleep(time.Until(time.UnixMicro(f.archive.Header.GetSavedAt()))) }

// A starter starts the first replica of an empty cluster with the state in f.
type starter func(t *testing.T, c *understudytest.Cluster, d disks, f files)

// storeRecord writes r to the empty store of c.
func storeRecord(c *understudytest.Cluster, r record.Record) {
	want := r.State(0, nil)
	for c.Store().Revision() <= want.Revision+10 { // a store with an earlier revision would count as stale
		c.Store().Tamper("other", func(*election.State) {})
	}
	c.Store().Tamper(c.Group(), func(s *election.State) {
		revision := s.Revision
		*s = r.State(revision, nil)
	})
}

func recoverJournal(t *testing.T, c *understudytest.Cluster, d disks, f files) {
	storeRecord(c, f.record)
	f.journal.writeTo(t, d.open("replica0"))
	c.Start(c.AddReplica())
	c.Primary()
	if got := c.View().Group; got.ID != f.journal.owner.Group || got.Durability != "sync" || got.Level != "Stable" {
		t.Errorf("the group is %+v, want that of the journal with its settings", got)
	}
}

func restoreSnapshot(t *testing.T, c *understudytest.Cluster, _ disks, f files) {
	check(t, c.RestoreSnapshot(c.AddReplica(), f.snapshot)())
	if f.archive.CheckpointHeader.GetShard() == nil {
		return
	}
	admin := dialAdmin(t, c)
	shard, err := admin.GetShard(t.Context(), &pb.GetShardRequest{Group: c.Group()})
	check(t, err)
	for _, s := range shard.GetSlots() { // a restore suspends them
		s.Generation++
	}
	_, err = admin.AdoptSlots(t.Context(), &pb.AdoptSlotsRequest{Group: c.Group(), Slots: shard.GetSlots()})
	check(t, err)
}

// checkStore checks the state that runStore has left.
func checkStore(t *testing.T, f files, start starter) {
	ctx := t.Context()
	f.advanceClock()
	d := newDisks(t)
	s := &store{callee: dialCallee(t, 0), migrates: true}
	c := s.release().Start(t, 0, d.option(), logWarnings(t))
	start(t, c, d, f)

	conn := c.Dial("reader")
	wantReply(withIdempotencyKey(ctx), t, conn, storePrefix+"Fill", "new", "1") // does not run again
	wantReply(ctx, t, conn, storePrefix+"Read", "old", "early=FIRED leased=BANANA(ttl) plain=APPLE timer event=3")
	wantReply(ctx, t, conn, storePrefix+"Read", "new",
		"decided=yes early=fired leased=banana(ttl) plain=apple timer event=3")
	wantReply(ctx, t, conn, storePrefix+"Decide", "open", "open") // waits for the open call of Pay
	wantReply(ctx, t, conn, storePrefix+"Read", "open", "decided=yes paid=echo,held:true,charged")
	if got := s.lastProgress.Load(); got != 7 {
		t.Errorf("the open stream has resumed with progress %d, want 7", got)
	}
	status := c.Replica(0).Status()
	if status.Quarantine != "" || status.Outbox.Calls+status.Outbox.Dead != 1 || status.Shard.Owned != record.Slots {
		t.Errorf("quarantine %q, outbox %+v and slots %+v; want none, one call and all slots",
			status.Quarantine, status.Outbox, status.Shard)
	}
}

// checkNotebook checks the state that runNotebook has left.
func checkNotebook(t *testing.T, f files, start starter, kind []understudytest.Option) {
	f.advanceClock()
	d := newDisks(t)
	c := understudytest.New(t, 0, registerNotebook, append(kind, d.option(), logWarnings(t))...)
	start(t, c, d, f)
	wantReply(t.Context(), t, c.Dial("reader"), notebookAdd, "read", "remind;logged;read;")
	if status := c.Replica(0).Status(); status.Quarantine != "" || status.Timers.Pending != 1 {
		t.Errorf("quarantine %q and timers %+v; want none, and one pending timer", status.Quarantine, status.Timers)
	}
}
