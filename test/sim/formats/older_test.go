package formats

import (
	"bytes"
	"errors"
	"io"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// olderProtocol was never released.
const olderProtocol = format.FirstProtocol - 1

func wantOlderRefusal(t *testing.T, err error) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), "precedes the first release") {
		t.Errorf("got %v, want a refusal of data that precedes the first release", err)
	}
}

func wantIncompatible(t *testing.T, err error) {
	t.Helper()
	wantOlderRefusal(t, err)
	if !errors.As(err, new(*replica.IncompatibleError)) {
		t.Errorf("Serve returned %v, want an IncompatibleError", err)
	}
}

// writeOlderCheckpoint copies an encoded checkpoint to w, with olderProtocol in its header.
func writeOlderCheckpoint(w io.Writer, r io.ReaderAt, size int64) error {
	c, err := checkpoint.Open(r, size)
	if err != nil {
		return err
	}

	c.Header.Protocol = olderProtocol
	return checkpoint.Write(w, []*pb.CheckpointHeader{c.Header}, func(w io.Writer) error {
		_, err := io.Copy(w, c.State())
		return err
	})
}

func TestOlderSnapshotIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, registerNotebook)
		current, err := c.SaveSnapshot()
		check(t, err)
		c.Kill(0)
		before := c.View().Group

		a, err := snapshot.Open(io.NewSectionReader(bytes.NewReader(current), 0, int64(len(current))))
		check(t, err)
		a.Header.Protocol = olderProtocol
		var older bytes.Buffer
		check(t, snapshot.Write(&older, a.Header, func(w io.Writer) error {
			return writeOlderCheckpoint(w, a.Checkpoint, a.Checkpoint.Size())
		}, nil))

		wantOlderRefusal(t, c.RestoreSnapshot(c.AddReplica(), older.Bytes())())
		if after := c.View().Group; after != before {
			t.Errorf("the restore has changed the group from %+v to %+v", before, after)
		}
	})
}

func TestOlderJournalIsRefusedAndLeftUntouched(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDisks(t)
		c := understudytest.New(t, 1, registerNotebook, d.option())
		wantReply(t.Context(), t, c.Dial("client"), notebookAdd, "a", "a;")
		killWithDisks(c, d, 0)

		older := d.save(t, "replica0")
		var b bytes.Buffer
		check(t, writeOlderCheckpoint(&b, bytes.NewReader(older.checkpoint), int64(len(older.checkpoint))))
		older.checkpoint = b.Bytes()
		editRecords(t, &older, func(r *pb.JournalRecord) { r.Protocol = olderProtocol })
		older.writeTo(t, d.open("replica0"))

		c.Start(0)
		wantIncompatible(t, c.AwaitExit(0))
		wantOlderRefusal(t, c.RestoreJournal(c.AddReplica(), d.open("replica0"))())

		if after := d.save(t, "replica0"); !reflect.DeepEqual(after, older) || len(d["replica0"].Aside()) > 0 {
			t.Error("the replica has changed the journal, or set it aside")
		}
	})
}

func TestOlderRecordIsRefusedAndLeftUntouched(t *testing.T) {
	for name, isDown := range map[string]bool{"running": false, "down": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 1, registerNotebook)
				if isDown {
					c.Kill(0)
					c.Reap(0)
				}
				c.Store().Tamper(c.Group(), func(s *election.State) {
					s.Group.Protocol = olderProtocol
					s.Group.ClientProtocol = 0 // those records had no such field
				})
				before := c.View().Group

				_, err := invoke(t.Context(), c.Dial("client"), notebookAdd, "a")
				wantOlderRefusal(t, err)

				c.Start(c.AddReplica())
				wantIncompatible(t, c.AwaitExit(1))
				if after := c.View().Group; after != before {
					t.Errorf("the replica has changed the group from %+v to %+v", before, after)
				}
			})
		})
	}
}
