package transfer

import (
	"io"

	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/journal"
)

// SnapshotJournal presents a snapshot file as a journal, which discards appended records.
func SnapshotJournal(a *snapshot.File) journal.Journal { return &snapshotJournal{file: a} }

type snapshotJournal struct {
	journal.Memory
	file *snapshot.File
}

// Load implements journal.Journal.
func (j *snapshotJournal) Load() (journal.Contents, error) {
	h := j.file.Header
	return journal.Contents{
		Owner: journal.Owner{
			Group: h.GetGroupId(), Service: h.GetGroup(), Replica: h.GetReplica(), Secret: h.GetSecret(),
		},
		Incarnations: []uint64{0}, // unknown, but a journal without any counts as empty
		Checkpoint:   func() (journal.File, error) { return sectionFile{j.file.Checkpoint}, nil },
		Records:      j.file.Records,
	}, nil
}

type sectionFile struct{ *io.SectionReader }

// Close implements journal.File.
func (sectionFile) Close() error { return nil }
