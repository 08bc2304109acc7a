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

// head holds the journal's owner and current state in memory. It makes one change at a time, and
// each change returns once it is synced.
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
	ResetAt      uint64          // entry number of the last Reset; 0 until head.update assigns it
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

// encode returns s as one line of JSON.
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

	// Every stored state descends from a Reset. A Reset sets ResetAt, discards the records up to
	// that number, and stores one incarnation.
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

// reset replaces the state with a single incarnation and the given checkpoint, which may be nil,
// and discards all records. It stores the owner if the journal has none, and returns an OwnerError
// if the journal has another.
func (h *head) reset(owner journal.Owner, incarnation uint64, checkpoint *checkpointFile) error {
	return h.update(func(s *state) error {
		// Leave ResetAt and CompactedTo at 0. update then sets both to the number that this change
		// gets in the log.
		*s = state{Incarnations: []uint64{incarnation}, Checkpoint: checkpoint}
		return h.setOwner(owner)
	})
}

// addIncarnation appends an incarnation to the state, unless it is the last one already. It returns
// errEmpty before the first Reset.
func (h *head) addIncarnation(incarnation uint64) error {
	return h.update(func(s *state) error {
		if len(s.Incarnations) == 0 { // the journal has never been reset
			return errEmpty
		}

		// Clone the slice, because callers of head.read may still use it. Compact drops the new
		// element if it equals the previous one.
		s.Incarnations = slices.Compact(append(slices.Clone(s.Incarnations), incarnation))
		return nil
	})
}

// commitCheckpoint replaces the checkpoint, and discards the records up to the number upTo. resetAt
// is the value that state.ResetAt had when the checkpoint was started. It returns errEmpty before
// the first Reset, and errReplaced if another Reset has happened since the checkpoint was started.
func (h *head) commitCheckpoint(resetAt uint64, checkpoint *checkpointFile, upTo uint64) error {
	return h.update(func(s *state) error {
		switch {
		case s.isEmpty():
			return errEmpty
		case s.ResetAt != resetAt: // the checkpoint is of a state that a Reset has since replaced
			return errReplaced
		}

		s.CompactedTo = max(s.CompactedTo, upTo) // discarded records cannot come back
		s.Checkpoint = checkpoint
		return nil
	})
}

// update changes the journal's state. It calls edit with a copy of the state, and stores the
// result. It waits until the new state and all earlier records are synced. It then removes the
// segments and the checkpoint that the new state no longer needs.
//
// If edit returns an error, nothing changes. update also fails if the journal is closed or fails.
func (h *head) update(edit func(*state) error) error {
	h.mu.Lock()
	defer h.mu.Unlock()

	next := h.state
	if err := edit(&next); err != nil {
		return err
	}

	// Queue the change behind the earlier records. Like a record, it gets a number in the log. The
	// new state depends on that number, so the callback completes the state.
	number := h.queue.addChange(func(number uint64) *change {
		// head.reset leaves ResetAt at 0. A reset discards all records up to its own number.
		if isReset := next.ResetAt == 0; isReset {
			next.ResetAt = number
			next.CompactedTo = number
		}

		// The caller of Commit may pass a number beyond the log's end. Limit it, or records that
		// are appended later would count as discarded.
		next.CompactedTo = min(next.CompactedTo, number)

		// A replica forces a sync at Async by calling AddIncarnation with its current incarnation.
		// That leaves the state unchanged, so only sync the log, and do not rewrite STATE.
		if bytes.Equal(next.encode(), h.state.encode()) {
			return &change{}
		}
		return &change{state: &next}
	})

	// Wait until the change itself is durable. waitDurable waits for a number above its argument.
	h.queue.requestSync()
	if _, err := h.queue.waitDurable(context.Background(), number-1); err != nil {
		return err
	}

	// Remove the old files only now. Until the new state is synced, a crash would bring back the
	// previous state, which needs them.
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

// setOwner stores the owner in GROUP if the journal has none yet. It returns an OwnerError if the
// journal belongs to another replica, and another error if owner has no group ID. The caller holds
// mu.
func (h *head) setOwner(owner journal.Owner) error {
	switch current := h.owner; {
	case owner.Group == 0: // 0 is reserved for a journal without an owner
		return errors.New("disk: the owner has no group ID; set journal.Owner.Group")
	case current.Group == 0: // the journal has no owner yet
		if err := h.dir.writeOwner(owner, h.durability); err != nil {
			return err
		}
		h.owner = owner
	case current.Group != owner.Group || current.Service != owner.Service || current.Replica != owner.Replica:
		return &journal.OwnerError{Has: current, Wants: owner}
	}
	return nil
}
