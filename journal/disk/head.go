package disk

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy/journal"
)

// head holds the journal's owner and metadata. Changes are serialized and return once durable.
type head struct {
	dir        directory
	durability journal.Durability
	queue      *queue

	mu    sync.Mutex
	owner journal.Owner
	state state
}

// state is the journal's metadata. The zero value describes an empty journal. Its field names, and
// those of checkpointFile, are part of the on-disk format.
type state struct {
	ResetAt      uint64          // entry number of the last Reset; 0 until change assigns it
	CompactedTo  uint64          // records up to this number are discarded
	Incarnations []uint64        // oldest first
	Checkpoint   *checkpointFile `json:",omitempty"`
}

// checkpointFile describes a durable checkpoint.
type checkpointFile struct {
	Number uint64 // determines the file name
	Size   int64
	CRC    uint32 // CRC-32C
	FileID string `json:",omitempty"` // see fileID
}

// isEmpty reports whether s is the state before the first Reset.
func (s state) isEmpty() bool { return s.ResetAt == 0 }

func (s state) encode() []byte {
	b, err := json.Marshal(s)
	if err != nil {
		panic(err) // unreachable: every field can be marshalled
	}
	return b
}

// decodeState is the inverse of state.encode. It rejects a state that no journal would have stored.
func decodeState(b []byte) (s state, err error) {
	if err := json.Unmarshal(b, &s); err != nil {
		return s, fmt.Errorf("the log's state is malformed: %w", err)
	}

	hasValidPositions := s.ResetAt != 0 && s.CompactedTo >= s.ResetAt
	hasValidCheckpoint := s.Checkpoint == nil || s.Checkpoint.Size >= 0
	if !hasValidPositions || !hasValidCheckpoint || len(s.Incarnations) == 0 {
		return s, fmt.Errorf("the log's state is malformed: %s", b)
	}
	return s, nil
}

// stateName is the file in log/ that holds the state, as a line of JSON followed by its CRC.
const stateName = "STATE"

// writeState atomically and durably replaces the state.
func (d directory) writeState(s state) error {
	return directory{d.fs, d.join(logName)}.write(stateName, withCRC(s.encode()))
}

// readState returns the stored state, or the zero state if the file does not exist.
func (d directory) readState() (state, error) {
	b, err := directory{d.fs, d.join(logName)}.read(stateName)
	if errors.Is(err, fs.ErrNotExist) {
		return state{}, nil
	}
	if err != nil {
		return state{}, err
	}

	line, ok := withoutCRC(b)
	if !ok {
		return state{}, errors.New("log/STATE has the wrong checksum")
	}
	return decodeState(line)
}

var (
	errEmpty    = errors.New("disk: the journal has no state")
	errReplaced = errors.New("disk: commit checkpoint: the journal was reset after the checkpoint started")
)

// read returns the owner and the state, which the caller must not modify.
func (h *head) read() (journal.Owner, state) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.owner, h.state
}

// reset replaces the journal's metadata with a single incarnation and the given checkpoint.
func (h *head) reset(owner journal.Owner, incarnation uint64, checkpoint *checkpointFile) error {
	return h.change(func(s *state) error {
		*s = state{Incarnations: []uint64{incarnation}, Checkpoint: checkpoint}
		return h.setOwner(owner)
	})
}

// addIncarnation appends an incarnation to the state, unless it is the last one already.
func (h *head) addIncarnation(incarnation uint64) error {
	return h.change(func(s *state) error {
		if len(s.Incarnations) == 0 {
			return errEmpty
		}

		// Clone the slice, because the result of head.read shares it.
		s.Incarnations = slices.Compact(append(slices.Clone(s.Incarnations), incarnation))
		return nil
	})
}

// commit replaces the checkpoint, and discards the records up to the number upTo.
func (h *head) commit(resetAt uint64, checkpoint *checkpointFile, upTo uint64) error {
	return h.change(func(s *state) error {
		switch {
		case s.isEmpty():
			return errEmpty
		case s.ResetAt != resetAt: // the checkpoint is of a state that a Reset has since replaced
			return errReplaced
		}

		s.CompactedTo = max(s.CompactedTo, upTo)
		s.Checkpoint = checkpoint
		return nil
	})
}

// change calls edit with a copy of the state, and waits until the result is durable, along with all
// earlier records. It then removes the files that the new state no longer needs. If edit fails,
// nothing changes.
func (h *head) change(edit func(*state) error) error {
	h.mu.Lock()
	defer h.mu.Unlock()

	next := h.state
	if err := edit(&next); err != nil {
		return err
	}

	// The change takes a number in the sequence of the records, which only the queue can assign.
	number := h.queue.addChange(func(number uint64) *change {
		if isReset := next.ResetAt == 0; isReset { // it discards all earlier records
			next.ResetAt = number
			next.CompactedTo = number
		}

		// Records that are appended later must not count as discarded.
		next.CompactedTo = min(next.CompactedTo, number)

		// A replica repeats AddIncarnation to sync an Async journal. Do not write an unchanged
		// state, so that this costs only the sync of the log.
		if bytes.Equal(next.encode(), h.state.encode()) {
			return &change{}
		}
		return &change{state: &next}
	})

	h.queue.requestSync()
	if _, err := h.queue.waitDurable(context.Background(), number-1); err != nil {
		return err
	}

	// Only now can no crash bring back the previous state, which needs these files.
	previous := h.state
	h.state = next
	if next.CompactedTo > previous.CompactedTo {
		h.dir.pruneSegments(next.CompactedTo)
	}
	if previous.Checkpoint != nil && previous.Checkpoint != next.Checkpoint {
		h.dir.removeCheckpoint(previous.Checkpoint.Number)
	}
	return nil
}

// setOwner stores the first owner, and returns an OwnerError for any different one.
func (h *head) setOwner(owner journal.Owner) error {
	switch has := h.owner; {
	case owner.Group == 0:
		return errors.New("disk: the owner has no group ID; set journal.Owner.Group")
	case has.Group == 0: // the journal has no owner yet
		if err := h.dir.writeOwner(owner, h.durability); err != nil {
			return err
		}
		h.owner = owner
	case has.Group != owner.Group || has.Service != owner.Service || has.Replica != owner.Replica:
		return &journal.OwnerError{Has: has, Wants: owner}
	}
	return nil
}
