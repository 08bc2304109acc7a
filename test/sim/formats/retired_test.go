package formats

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/archive"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// retiredDir holds files of protocol 1. Revision 92fb1e95 saved the snapshots that must restore.
// This build cannot write them, so never replace them.
const retiredDir = "testdata/retired"

// readRetired returns the named snapshot, and the record of a group of protocol 1.
func readRetired(t *testing.T, name string) (f files) {
	stored, err := os.ReadFile(filepath.Join(retiredDir, recordFile))
	check(t, err)
	f.record, err = record.Decode(recordFile, string(stored))
	check(t, err)

	f.snapshot, err = os.ReadFile(filepath.Join(retiredDir, name+".snapshot"))
	check(t, err)
	f.archive, err = archive.Open(io.NewSectionReader(bytes.NewReader(f.snapshot), 0, int64(len(f.snapshot))))
	check(t, err)
	return f
}

func wantRetired(t *testing.T, err error) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), format.RetiredRemedy) {
		t.Errorf("got %v, want a refusal that says how to move the group", err)
	}
}

// restoreOverRecord is a starter for a store that still has the stopped group.
func restoreOverRecord(t *testing.T, c *understudytest.Cluster, d disks, f files) {
	storeRecord(c, f.record)
	restoreSnapshot(t, c, d, f)
}

func TestRetiredSnapshotAtRestRestores(t *testing.T) {
	for where, start := range map[string]starter{"empty store": restoreSnapshot, "same store": restoreOverRecord} {
		t.Run(tablesDir+"/"+where, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { checkRetiredStore(t, start) })
		})
		for name, kind := range notebookKinds {
			t.Run(name+"/"+where, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { checkNotebook(t, readRetired(t, name), start, kind) })
			})
		}
	}
}

func checkRetiredStore(t *testing.T, start starter) {
	ctx := t.Context()
	f := readRetired(t, tablesDir)
	f.advanceClock()
	d := newDisks(t)
	s := &store{callee: dialCallee(t, 0), migrates: true}
	c := s.release().Start(t, 0, d.option(), logWarnings(t))
	start(t, c, d, f)

	// The restored state must also load from the new journal, and reach a joiner.
	c.Kill(0)
	c.Start(0)
	c.Start(c.AddReplica())
	c.AwaitInSync(2)
	c.Stop(c.Primary())

	conn := c.Dial("reader")
	wantReply(withIdempotencyKey(ctx), t, conn, storePrefix+"Fill", "new", "1") // does not run again
	wantReply(ctx, t, conn, storePrefix+"Read", "old", "early=FIRED leased=BANANA(ttl) plain=APPLE timer event=3")
	wantReply(ctx, t, conn, storePrefix+"Read", "new",
		"decided=yes early=fired leased=banana(ttl) plain=apple timer event=3")

	if outbox := c.Replica(c.Primary()).Status().Outbox; outbox.Calls+outbox.Dead != 1 {
		t.Errorf("the outbox is %+v, want one call", outbox)
	}
	if got := c.View().Group.Protocol; got != wire.Protocol {
		t.Errorf("the restored group has protocol %d, want %d", got, wire.Protocol)
	}
}

func TestRetiredSnapshotWithUnfinishedWorkIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := readRetired(t, "unfinished")
		s := &store{callee: dialCallee(t, 0), migrates: true}
		c := s.release().Start(t, 0)
		wantRetired(t, c.RestoreSnapshot(c.AddReplica(), f.snapshot)())

		f.archive.CheckpointHeader.ParkedTurns = nil // leaves the open stream
		wantRetired(t, f.archive.CheckRestorable())
	})
}

// Package disk refuses such a directory by itself, but a user may have another implementation.
func TestRetiredJournalIsRefusedAndLeftUntouched(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := readRetired(t, snapshotterDir)
		view := f.record.State(0, nil)
		checkpoint, err := io.ReadAll(f.archive.Checkpoint)
		check(t, err)
		logged, err := proto.Marshal(&pb.JournalRecord{Protocol: format.RetiredProtocol})
		check(t, err)
		old := savedJournal{
			owner: journal.Owner{
				Group: view.Group.ID, Service: "test", Replica: "replica0", Secret: f.archive.Header.GetSecret(),
			},
			incarnations: []uint64{view.Primary.Incarnation},
			checkpoint:   checkpoint,
			records:      [][]byte{logged},
		}

		d := newDisks(t)
		c := understudytest.New(t, 0, registerNotebook, d.option())
		storeRecord(c, f.record)
		old.writeTo(t, d.open("replica0"))
		c.Start(c.AddReplica())
		wantRetired(t, c.AwaitExit(0))
		wantRetired(t, c.RestoreJournal(c.AddReplica(), d.open("replica0"))())

		if after := d.save(t, "replica0"); !reflect.DeepEqual(after, old) || len(d["replica0"].Aside()) > 0 {
			t.Error("the replica has changed the journal, or set it aside")
		}
	})
}

func TestRunningGroupOfRetiredProtocolIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, registerNotebook)
		c.Store().Tamper(c.Group(), func(s *election.State) {
			s.Group.Protocol = format.RetiredProtocol
			s.Group.ClientProtocol = 0 // those records had no such field
		})

		_, err := invoke(t.Context(), c.Dial("client"), notebookAdd, "a")
		wantRetired(t, err)

		c.Start(c.AddReplica())
		err = c.AwaitExit(1)
		wantRetired(t, err)
		if !errors.As(err, new(*replica.IncompatibleError)) {
			t.Errorf("Serve returned %v, want an IncompatibleError", err)
		}
	})
}
