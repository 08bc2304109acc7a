package transfer

import (
	"io"

	"github.com/understudy-rpc/understudy/internal/archive"
	"github.com/understudy-rpc/understudy/journal"
)

// ArchiveJournal presents a snapshot file as a journal, which discards appended records.
func ArchiveJournal(a *archive.Archive) journal.Journal { return &archiveJournal{archive: a} }

type archiveJournal struct {
	journal.Memory
	archive *archive.Archive
}

// Load implements journal.Journal.
func (j *archiveJournal) Load() (journal.Contents, error) {
	h := j.archive.Header
	return journal.Contents{
		Owner: journal.Owner{
			Group: h.GetGroupId(), Service: h.GetGroup(), Replica: h.GetReplica(), Secret: h.GetSecret(),
		},
		Incarnations: []uint64{0}, // unknown, but a journal without any counts as empty
		Checkpoint:   func() (journal.File, error) { return sectionFile{j.archive.Checkpoint}, nil },
		Records:      j.archive.Records,
	}, nil
}

type sectionFile struct{ *io.SectionReader }

// Close implements journal.File.
func (sectionFile) Close() error { return nil }
