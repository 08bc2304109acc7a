package disk

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy/journal"
)

// head is whose the journal is, and where it begins. Changes follow one another, and each returns
// when it is durable.
type head struct {
	dir        directory
	durability journal.Durability
	queue      *queue

	mu    sync.Mutex
	owner journal.Owner
	state state
}

// state is where the journal begins. The zero value is of one without a state.
type state struct {
	ResetAt      uint64          // number of the change that began it; 0: it is to be the next one
	CompactedTo  uint64          // the records up to here are forgotten
	Incarnations []uint64        // of the replica whose state it is
	Checkpoint   *checkpointFile `json:",omitempty"`
}

// cutFile is a cut that is durable.
type checkpointFile struct {
	Number uint64 // which names the file
	Size   int64
	CRC    uint32 // of Castagnoli's polynomial
	FileID string `json:",omitempty"` // see fileID
}

func (s state) encode() []byte {
	b, err := json.Marshal(s)
	if err != nil {
		panic(err) // there is nothing in it that can't be
	}
	return b
}

func decodeState(b []byte) (s state, err error) {
	if err := json.Unmarshal(b, &s); err != nil {
		return s, fmt.Errorf("the log's state is malformed: %w", err)
	}
	if s.ResetAt == 0 || s.CompactedTo < s.ResetAt || len(s.Incarnations) == 0 || s.Checkpoint != nil && s.Checkpoint.Size < 0 {
		return s, fmt.Errorf("the log's state is malformed: %s", b)
	}
	return s, nil
}

var (
	errEmpty    = errors.New("disk: the journal has no state")
	errReplaced = errors.New("disk: the cut is of a state that was replaced")
)

// read returns owner and state, which the caller mustn't change.
func (h *head) read() (journal.Owner, state) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.owner, h.state
}

// begin replaces the state.
func (h *head) reset(owner journal.Owner, incarnation uint64, checkpoint *checkpointFile) error {
	return h.change(func(s *state) error {
		*s = state{Incarnations: []uint64{incarnation}, Checkpoint: checkpoint}
		return h.setOwner(owner)
	})
}

// goOn adds an incarnation.
func (h *head) addIncarnation(incarnation uint64) error {
	return h.change(func(s *state) error {
		if len(s.Incarnations) == 0 {
			return errEmpty
		}
		s.Incarnations = append(slices.Clone(s.Incarnations), incarnation)
		return nil
	})
}

// cut replaces the cut of a state that has begun there.
func (h *head) commit(resetAt uint64, checkpoint *checkpointFile, upTo uint64) error {
	return h.change(func(s *state) error {
		switch {
		case s.ResetAt == 0:
			return errEmpty
		case s.ResetAt != resetAt:
			return errReplaced
		}
		s.CompactedTo, s.Checkpoint = max(s.CompactedTo, upTo), checkpoint
		return nil
	})
}

// change edits the state. It is durable with all that was appended before.
func (h *head) change(edit func(*state) error) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	next, before := h.state, h.state.Checkpoint
	if err := edit(&next); err != nil {
		return err
	}
	n := h.queue.addChange(func(n uint64) *change {
		if next.ResetAt == 0 {
			next.ResetAt, next.CompactedTo = n, n
		}
		next.CompactedTo = min(next.CompactedTo, n)
		return &change{next.encode(), next.CompactedTo}
	})
	h.queue.requestSync()
	if _, err := h.queue.waitDurable(context.Background(), n-1); err != nil {
		return err
	}
	h.state = next
	if before != nil && before != next.Checkpoint {
		h.dir.removeCheckpoint(before.Number)
	}
	return nil
}

// belongsTo makes the directory an owner's, or says whose it is.
func (h *head) setOwner(owner journal.Owner) error {
	switch has := h.owner; {
	case owner.Group == 0:
		return errors.New("disk: the owner has no group")
	case has.Group == 0:
		if err := h.dir.writeOwner(owner, h.durability); err != nil {
			return err
		}
		h.owner = owner
	case has.Group != owner.Group || has.Service != owner.Service || has.Replica != owner.Replica:
		return &journal.OwnerError{Has: has, Wants: owner}
	}
	return nil
}
