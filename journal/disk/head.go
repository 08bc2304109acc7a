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
	folder     folder
	durability journal.Durability
	queue      *queue

	mu    sync.Mutex
	owner journal.Owner
	state state
}

// state is where the journal begins. The zero value is of one without a state.
type state struct {
	Begun uint64   // number of the change that began it; 0: it is to be the next one
	Above uint64   // the records up to here are forgotten
	Lives []uint64 // of the replica whose state it is
	Cut   *cutFile `json:",omitempty"`
}

// cutFile is a cut that is durable.
type cutFile struct {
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
	if s.Begun == 0 || s.Above < s.Begun || len(s.Lives) == 0 || s.Cut != nil && s.Cut.Size < 0 {
		return s, fmt.Errorf("the log's state is malformed: %s", b)
	}
	return s, nil
}

var (
	errStateless = errors.New("disk: the journal has no state")
	errReplaced  = errors.New("disk: the cut is of a state that was replaced")
)

// read returns owner and state, which the caller mustn't change.
func (h *head) read() (journal.Owner, state) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.owner, h.state
}

// begin replaces the state.
func (h *head) begin(owner journal.Owner, life uint64, cut *cutFile) error {
	return h.change(func(s *state) error {
		*s = state{Lives: []uint64{life}, Cut: cut}
		return h.belongsTo(owner)
	})
}

// goOn adds an incarnation.
func (h *head) goOn(life uint64) error {
	return h.change(func(s *state) error {
		if len(s.Lives) == 0 {
			return errStateless
		}
		s.Lives = append(slices.Clone(s.Lives), life)
		return nil
	})
}

// cut replaces the cut of a state that has begun there.
func (h *head) cut(begun uint64, cut *cutFile, upTo uint64) error {
	return h.change(func(s *state) error {
		switch {
		case s.Begun == 0:
			return errStateless
		case s.Begun != begun:
			return errReplaced
		}
		s.Above, s.Cut = max(s.Above, upTo), cut
		return nil
	})
}

// change edits the state. It is durable with all that was appended before.
func (h *head) change(edit func(*state) error) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	next, before := h.state, h.state.Cut
	if err := edit(&next); err != nil {
		return err
	}
	n := h.queue.adds(func(n uint64) *change {
		if next.Begun == 0 {
			next.Begun, next.Above = n, n
		}
		next.Above = min(next.Above, n)
		return &change{next.encode(), next.Above}
	})
	h.queue.hurries()
	if _, err := h.queue.waits(context.Background(), n-1); err != nil {
		return err
	}
	h.state = next
	if before != nil && before != next.Cut {
		h.folder.removeCut(before.Number)
	}
	return nil
}

// belongsTo makes the directory an owner's, or says whose it is.
func (h *head) belongsTo(owner journal.Owner) error {
	switch has := h.owner; {
	case owner.Group == 0:
		return errors.New("disk: the owner has no group")
	case has.Group == 0:
		if err := h.folder.writeOwner(owner, h.durability); err != nil {
			return err
		}
		h.owner = owner
	case has.Group != owner.Group || has.Service != owner.Service || has.Replica != owner.Replica:
		return &journal.OwnerError{Has: has, Wants: owner}
	}
	return nil
}
