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

// Workload runs random operations on a journal and records the expected state after each step.
// After a crash, the journal must hold one of those states, no older than the last durable one.
// Guaranteed and Check may be called concurrently with Play.
type Workload struct {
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

// NewWorkload returns a workload for an empty journal. seed determines the operations.
func NewWorkload(owner journal.Owner, seed uint64) *Workload {
	return &Workload{owner: owner, rng: rand.New(rand.NewPCG(seed, 0)), states: []content{{}}}
}

// Guaranteed returns the number of steps that must survive a process crash or, if powerLoss is set,
// a power loss.
func (w *Workload) Guaranteed(powerLoss bool) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	if powerLoss {
		return w.durable
	}
	return w.written
}

// addState records a state that is not yet durable and returns its index.
func (w *Workload) addState(next content) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.states = append(w.states, next)
	return len(w.states) - 1
}

func (w *Workload) guarantee(step int, powerLoss bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.written = max(w.written, step)
	if powerLoss {
		w.durable = max(w.durable, step)
	}
}

func (w *Workload) current() content {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.states[len(w.states)-1]
}

// Play runs the given number of random steps: resets, new incarnations, appends, syncs and
// checkpoints. After an error the journal is unusable.
func (w *Workload) Play(j journal.Journal, steps int) error {
	for range steps {
		if err := w.step(j); err != nil {
			return err
		}
	}
	return nil
}

func (w *Workload) step(j journal.Journal) error {
	now := w.current()
	incarnation := w.rng.Uint64()
	switch k := w.rng.IntN(20); {
	case len(now.incarnations) == 0:
		return w.reset(j, incarnation, nil)
	case k == 0:
		return w.reset(j, incarnation, w.randomBytes())
	case k == 1:
		next := now
		next.incarnations = append(slices.Clone(now.incarnations), incarnation)
		step := w.addState(next)
		return w.recordCommit(step, j.AddIncarnation(incarnation))
	case k < 5:
		return w.checkpoint(j, now)
	case k < 10:
		return w.WaitDurable(j)
	default:
		w.appendRecord(j, now)
		return nil
	}
}

// randomBytes returns data that is usually small and sometimes spans several log blocks.
func (w *Workload) randomBytes() []byte {
	b := make([]byte, 1+w.rng.IntN(200))
	if w.rng.IntN(8) == 0 {
		b = make([]byte, 1+w.rng.IntN(100_000))
	}
	for i := range b {
		b[i] = byte(w.rng.Uint32())
	}
	return b
}

func (w *Workload) appendRecord(j journal.Journal, now content) {
	b := w.randomBytes()
	next := now
	next.records = append(slices.Clone(now.records), string(b))
	next.numbers = append(slices.Clone(now.numbers), 0)
	w.mu.Lock() // Check must not see the record before its state is recorded
	defer w.mu.Unlock()
	next.last = j.Append(b)
	next.numbers[len(next.numbers)-1] = next.last
	w.states = append(w.states, next)
}

// WaitDurable blocks until all appended records are durable, and updates Guaranteed.
func (w *Workload) WaitDurable(j journal.Journal) error {
	w.mu.Lock()
	step := len(w.states) - 1
	last := w.states[len(w.states)-1].last
	w.mu.Unlock()
	if last == 0 {
		return nil
	}
	j.RequestSync()
	upTo, err := j.WaitDurable(context.Background(), last-1)
	if err == nil && upTo < last {
		return fmt.Errorf("WaitDurable(%d) = %d, want a higher number", last-1, upTo)
	}
	if err == nil {
		w.guarantee(step, j.Durability() == journal.Sync)
	}
	return err
}

// recordCommit marks step as safe from power loss if err is nil, and returns err.
func (w *Workload) recordCommit(step int, err error) error {
	if err == nil {
		w.guarantee(step, true)
	}
	return err
}

func (w *Workload) reset(j journal.Journal, incarnation uint64, state []byte) (err error) {
	var checkpoint journal.CheckpointWriter
	if state != nil {
		if checkpoint, err = writeCheckpoint(j, state); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, checkpoint.Close()) }()
	}
	step := w.addState(content{last: w.current().last, incarnations: []uint64{incarnation}, checkpoint: state})
	return w.recordCommit(step, j.Reset(w.owner, incarnation, checkpoint))
}

// checkpoint writes a checkpoint that covers a random prefix of the records.
func (w *Workload) checkpoint(j journal.Journal, now content) error {
	state := w.randomBytes()
	checkpoint, err := writeCheckpoint(j, state)
	if err != nil {
		return err
	}
	discarded := 0
	if n := len(now.records); n > 0 {
		discarded = w.rng.IntN(n + 1)
	}
	next := now
	upTo := uint64(0)
	next.checkpoint = state
	next.records = now.records[discarded:]
	next.numbers = now.numbers[discarded:]
	if discarded > 0 {
		upTo = now.numbers[discarded-1]
	}
	if w.rng.IntN(4) == 0 {
		return checkpoint.Close() // discard it without committing
	}
	step := w.addState(next)
	return w.recordCommit(step, errors.Join(checkpoint.Commit(upTo), checkpoint.Close()))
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
func (w *Workload) Check(p journal.Contents, guaranteed int) error {
	found, err := read(p)
	if err != nil {
		return err
	}
	if p.Corrupt != nil {
		return fmt.Errorf("crash was reported as corruption: %w", p.Corrupt)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for step := guaranteed; step < len(w.states); step++ {
		s := w.states[step]
		if slices.Equal(s.incarnations, found.incarnations) && slices.Equal(s.records, found.records) &&
			(s.checkpoint == nil) == (found.checkpoint == nil) && bytes.Equal(s.checkpoint, found.checkpoint) {
			return nil
		}
	}
	return fmt.Errorf("journal has %v, which matches none of steps %d to %d; the last step had %v", found, guaranteed,
		len(w.states)-1, w.states[len(w.states)-1])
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
