package formats

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const upgradeRemedy = "upgrade to that version"

// editRecords calls edit for each record of s.
func editRecords(t *testing.T, s *savedJournal, edit func(*pb.JournalRecord)) {
	for i, encoded := range s.records {
		r := new(pb.JournalRecord)
		check(t, proto.Unmarshal(encoded, r))
		edit(r)
		var err error
		s.records[i], err = proto.Marshal(r)
		check(t, err)
	}
}

// newerJournals has the ways in which a later build can make a journal unreadable.
var newerJournals = map[string]func(*testing.T, *savedJournal){
	"format of the checkpoint": func(_ *testing.T, s *savedJournal) {
		body := s.checkpoint[:len(s.checkpoint)-crc32.Size]
		body[7]++
		s.checkpoint = binary.LittleEndian.AppendUint32(body, crc32.Checksum(body, crc32.MakeTable(crc32.Castagnoli)))
	},
	"protocol of the checkpoint": func(t *testing.T, s *savedJournal) {
		c, err := checkpoint.Open(bytes.NewReader(s.checkpoint), int64(len(s.checkpoint)))
		check(t, err)
		c.Header.Protocol++ // a header without the version would stay readable, and fail the test
		var b bytes.Buffer
		check(t, checkpoint.Write(&b, []*pb.CheckpointHeader{c.Header}, func(w io.Writer) error {
			_, err := io.Copy(w, c.State())
			return err
		}))
		s.checkpoint = b.Bytes()
	},
	"protocol of the records": func(t *testing.T, s *savedJournal) {
		editRecords(t, s, func(r *pb.JournalRecord) { r.Protocol++ })
	},
	"unknown field in a command": func(t *testing.T, s *savedJournal) {
		result := new(pb.EffectResult)
		result.ProtoReflect().SetUnknown(protowire.AppendVarint(protowire.AppendTag(nil, 99, protowire.VarintType), 1))
		addition, err := proto.Marshal(&pb.Command{Kind: &pb.Command_Result{Result: result}})
		check(t, err)

		editRecords(t, s, func(r *pb.JournalRecord) {
			for _, m := range r.GetMessages() {
				if m.GetIsCommand() {
					m.Message = append(m.Message, addition...)
				}
			}
		})
	},
	"unknown command": func(t *testing.T, s *savedJournal) {
		editRecords(t, s, func(r *pb.JournalRecord) {
			for _, m := range r.GetMessages() {
				if m.GetIsCommand() {
					m.Message = protowire.AppendBytes(protowire.AppendTag(nil, 99, protowire.BytesType), nil)
				}
			}
		})
	},
}

// A replica would replace a corrupt journal, whether it recovers as an in-sync member or joins.
func TestNewerJournalIsRefusedAndLeftUntouched(t *testing.T) {
	for name, makeNewer := range newerJournals {
		for _, evicted := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/evicted=%t", name, evicted), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { restartWithNewerJournal(t, makeNewer, evicted) })
			})
		}
	}
}

func restartWithNewerJournal(t *testing.T, makeNewer func(*testing.T, *savedJournal), evicted bool) {
	d := newDisks(t)
	c := understudytest.New(t, 2, registerNotebook, d.option())
	wantReply(t.Context(), t, c.Dial("client"), notebookAdd, "a", "a;")
	if evicted {
		killWithDisks(c, d, 1)
		c.AwaitInSync(1)
	} else {
		killWithDisks(c, d, 0, 1)
	}
	newer := d.save(t, "replica1")
	makeNewer(t, &newer)
	newer.writeTo(t, d.open("replica1"))

	c.Start(1)
	time.Sleep(10 * time.Second)
	c.Crash(1) // in case it is still running
	if after := d.save(t, "replica1"); !reflect.DeepEqual(after, newer) || len(d["replica1"].Aside()) > 0 {
		t.Error("the replica has changed the journal, or set it aside")
	}
	wantFormatMismatch(t, c.AwaitExit(1))
}

func wantFormatMismatch(t *testing.T, err error) {
	t.Helper()
	if refusal, ok := errors.AsType[*replica.IncompatibleError](err); !ok || refusal.Field != "format" ||
		!strings.Contains(err.Error(), upgradeRemedy) {
		t.Errorf("Serve returned %v, want an IncompatibleError that asks for an upgrade", err)
	}
}

// A restore from a directory has no record in the store that could reject the build.
func TestNewerJournalIsNotRestored(t *testing.T) {
	for name, makeNewer := range newerJournals {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d := newDisks(t)
				c := understudytest.New(t, 1, registerNotebook, d.option())
				wantReply(t.Context(), t, c.Dial("client"), notebookAdd, "a", "a;")
				killWithDisks(c, d, 0)
				newer := d.save(t, "replica0")
				makeNewer(t, &newer)
				newer.writeTo(t, d.open("copy"))
				old := c.View().Group.ID
				err := c.RestoreJournal(c.AddReplica(), d.open("copy"))()
				if err == nil || !strings.Contains(err.Error(), upgradeRemedy) || c.View().Group.ID != old {
					t.Errorf("the restore returned %v, want it to ask for an upgrade and to keep the group", err)
				}
			})
		})
	}
}

// newerRecord is a store whose record has a later format.
type newerRecord struct{ election.Election }

func (newerRecord) Read(context.Context) (election.State, error) {
	_, err := record.Decode("record", `{"format":2}`)
	return election.State{}, err
}

func TestReplicaDoesNotStartWithNewerRecord(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 0, registerNotebook, understudytest.WrapElection(
			func(_ string, e election.Election) election.Election { return newerRecord{e} }))
		c.Start(c.AddReplica())
		wantFormatMismatch(t, c.AwaitExit(0))
	})
}

// Replicas of the previous release could otherwise join, and misread the state.
func TestRestoredGroupHasAtLeastTheProtocolOfItsState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		previous := wire.Protocol
		defer func() { wire.Protocol = previous }()
		c := understudytest.New(t, 1, registerNotebook)
		c.Kill(0)
		wire.Protocol++
		snapshot, err := understudytest.New(t, 1, registerNotebook).SaveSnapshot()
		check(t, err)
		check(t, c.RestoreSnapshot(0, snapshot)())
		if got := c.View().Group.Protocol; got != wire.Protocol {
			t.Errorf("the restored group has protocol %d, want %d", got, wire.Protocol)
		}
	})
}

// Until finalize-upgrade, a build must write only what the previous one reads.
func TestUpgradedReplicaCanRollBackWithItsJournal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		previous := wire.Protocol
		defer func() { wire.Protocol = previous }()
		c := understudytest.New(t, 1, registerNotebook, newDisks(t).option(), logWarnings(t))
		conn := c.Dial("client")
		want := ""
		for _, protocol := range []uint32{previous + 1, previous + 1, previous} {
			if protocol == previous {
				c.Kill(0) // leaves records after the checkpoint
			} else {
				c.Stop(0) // writes a checkpoint
			}
			wire.Protocol = protocol
			c.Start(0)
			c.Primary()
			want += "a;"
			wantReply(t.Context(), t, conn, notebookAdd, "a", want)
		}
	})
}
