package journaltest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy/journal"
)

// History runs random operations on a journal and records the expected state after each step. After
// a crash, the journal must hold one of those states, no older than the last durable one.
// Guaranteed and Check may be called concurrently with Play.
type History struct {
	owner journal.Owner
	rng   *rand.Rand

	mu      sync.Mutex
	states  []content // after each step
	written int       // index of the last state that must survive a process crash
	durable int       // index of the last state that must survive power loss
}

// content is a model of a journal's state.
type content struct {
	last         uint64 // at least the number of the last record
	incarnations []uint64
	checkpoint   []byte // nil if there is none
	records      []string
	numbers      []uint64 // of the records
}

// NewHistory returns the history of an empty journal. seed determines the operations.
func NewHistory(owner journal.Owner, seed uint64) *History {
	return &History{owner: owner, rng: rand.New(rand.NewPCG(seed, 0)), states: []content{{}}}
}

// Guaranteed returns the number of steps that must survive a process crash or, if powerLoss is set,
// a power loss.
func (h *History) Guaranteed(powerLoss bool) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	if powerLoss {
		return h.durable
	}
	return h.written
}

// addState records a state that is not yet durable and returns its index.
func (h *History) addState(next content) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.states = append(h.states, next)
	return len(h.states) - 1
}

func (h *History) guarantee(step int, powerLoss bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.written = max(h.written, step); powerLoss {
		h.durable = max(h.durable, step)
	}
}

func (h *History) current() content {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.states[len(h.states)-1]
}

// Play runs the given number of random steps: resets, new incarnations, appends, syncs and
// checkpoints. After an error the journal is unusable.
func (h *History) Play(j journal.Journal, steps int) error {
	for range steps {
		if err := h.step(j); err != nil {
			return err
		}
	}
	return nil
}

func (h *History) step(j journal.Journal) error {
	now, incarnation := h.current(), h.rng.Uint64()
	switch k := h.rng.IntN(20); {
	case len(now.incarnations) == 0:
		return h.reset(j, incarnation, nil)
	case k == 0:
		return h.reset(j, incarnation, h.randomBytes())
	case k == 1:
		next := now
		next.incarnations = append(slices.Clone(now.incarnations), incarnation)
		step := h.addState(next)
		return h.recordCommit(step, j.AddIncarnation(incarnation))
	case k < 5:
		return h.checkpoint(j, now)
	case k < 10:
		return h.WaitDurable(j)
	default:
		h.appendRecord(j, now)
		return nil
	}
}

// randomBytes returns data that is usually small and sometimes spans several log blocks.
func (h *History) randomBytes() []byte {
	b := make([]byte, 1+h.rng.IntN(200))
	if h.rng.IntN(8) == 0 {
		b = make([]byte, 1+h.rng.IntN(100_000))
	}
	for i := range b {
		b[i] = byte(h.rng.Uint32())
	}
	return b
}

func (h *History) appendRecord(j journal.Journal, now content) {
	b, next := h.randomBytes(), now
	next.records = append(slices.Clone(now.records), string(b))
	next.numbers = append(slices.Clone(now.numbers), 0)
	h.mu.Lock() // Check must not see the record before its state is recorded
	defer h.mu.Unlock()
	next.last = j.Append(b)
	next.numbers[len(next.numbers)-1] = next.last
	h.states = append(h.states, next)
}

// WaitDurable blocks until all appended records are durable, and updates Guaranteed.
func (h *History) WaitDurable(j journal.Journal) error {
	h.mu.Lock()
	step, last := len(h.states)-1, h.states[len(h.states)-1].last
	h.mu.Unlock()
	if last == 0 {
		return nil
	}
	j.RequestSync()
	upTo, err := j.WaitDurable(context.Background(), last-1)
	if err == nil && upTo < last {
		return fmt.Errorf("WaitDurable(%d) = %d, want a higher number", last-1, upTo)
	}
	if err == nil {
		h.guarantee(step, j.Durability() == journal.Sync)
	}
	return err
}

// recordCommit marks step as safe from power loss if err is nil, and returns err.
func (h *History) recordCommit(step int, err error) error {
	if err == nil {
		h.guarantee(step, true)
	}
	return err
}

func (h *History) reset(j journal.Journal, incarnation uint64, state []byte) (err error) {
	var checkpoint journal.CheckpointWriter
	if state != nil {
		if checkpoint, err = writeCheckpoint(j, state); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, checkpoint.Close()) }()
	}
	step := h.addState(content{last: h.current().last, incarnations: []uint64{incarnation}, checkpoint: state})
	return h.recordCommit(step, j.Reset(h.owner, incarnation, checkpoint))
}

// checkpoint writes a checkpoint that covers a random prefix of the records.
func (h *History) checkpoint(j journal.Journal, now content) error {
	state := h.randomBytes()
	checkpoint, err := writeCheckpoint(j, state)
	if err != nil {
		return err
	}
	discarded := 0
	if n := len(now.records); n > 0 {
		discarded = h.rng.IntN(n + 1)
	}
	next, upTo := now, uint64(0)
	next.checkpoint, next.records, next.numbers = state, now.records[discarded:], now.numbers[discarded:]
	if discarded > 0 {
		upTo = now.numbers[discarded-1]
	}
	if h.rng.IntN(4) == 0 {
		return checkpoint.Close() // discard it without committing
	}
	step := h.addState(next)
	return h.recordCommit(step, errors.Join(checkpoint.Commit(upTo), checkpoint.Close()))
}

func writeCheckpoint(j journal.Journal, state []byte) (journal.CheckpointWriter, error) {
	checkpoint, err := j.NewCheckpoint()
	if err != nil {
		return nil, err
	}
	for rest := state; len(rest) > 0; {
		n := min(len(rest), 10_000)
		if _, err := checkpoint.Write(rest[:n]); err != nil {
			return nil, errors.Join(err, checkpoint.Close())
		}
		rest = rest[n:]
	}
	return checkpoint, nil
}

// Check returns an error unless p, loaded after a crash, matches the state after some step at or
// beyond guaranteed.
func (h *History) Check(p journal.Contents, guaranteed int) error {
	found, err := read(p)
	if err != nil {
		return err
	}
	if p.Corrupt != nil {
		return fmt.Errorf("crash was reported as corruption: %w", p.Corrupt)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for step := guaranteed; step < len(h.states); step++ {
		s := h.states[step]
		if slices.Equal(s.incarnations, found.incarnations) && slices.Equal(s.records, found.records) &&
			(s.checkpoint == nil) == (found.checkpoint == nil) && bytes.Equal(s.checkpoint, found.checkpoint) {
			return nil
		}
	}
	return fmt.Errorf("journal has %v, which matches none of steps %d to %d; the last step had %v", found, guaranteed,
		len(h.states)-1, h.states[len(h.states)-1])
}

func (c content) String() string {
	return fmt.Sprintf("%d incarnations, a checkpoint of %d bytes (present: %v) and %d records",
		len(c.incarnations), len(c.checkpoint), c.checkpoint != nil,
		len(c.records))
}

// readFile reads a file, and closes it.
func readFile(f journal.File) ([]byte, error) {
	b, err := io.ReadAll(io.NewSectionReader(f, 0, f.Size()))
	return b, errors.Join(err, f.Close())
}

// read loads the checkpoint and all records of p.
func read(p journal.Contents) (c content, err error) {
	c.incarnations = p.Incarnations
	if p.Checkpoint != nil {
		f, err := p.Checkpoint()
		if err != nil {
			return c, err
		}
		if c.checkpoint, err = readFile(f); err != nil {
			return c, err
		}
	}
	if p.Records == nil {
		return c, nil
	}
	for r, err := range p.Records {
		if err != nil {
			return c, err
		}
		c.records = append(c.records, string(r))
	}
	return c, nil
}
