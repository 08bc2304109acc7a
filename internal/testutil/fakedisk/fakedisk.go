// Package fakedisk has journals in memory that outlast those who write them, but for what wasn't
// durable when the power was cut. They are for tests in fake time, where no disk answers.
package fakedisk

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/journal"
)

// room is for how many records there is on a disk.
const maxRecords = 1000

// flushEvery is for how long at most what was appended isn't durable.
const flushInterval = 25 * time.Millisecond

// Disk has one replica's journal. Its methods may be called concurrently.
type Disk struct {
	durability journal.Durability
	latency    time.Duration // of a sync

	mu      sync.Mutex // guards what follows
	written state      // and what the next journal has, unless the power is cut
	flushed state      // what the system has, at Async: that is left when the process has died
	durable state
	open    *Journal
	hangs   bool
	full    bool
	crash   []byte // the crash record; a power cut keeps it, which is the harder case
	aside   []*Disk
}

// state is what a journal has. It doesn't change, but for appends.
type state struct {
	owner        journal.Owner
	incarnations []uint64
	resetAt      uint64 // the number of what began it
	checkpoint   []byte
	copied       bool // since the checkpoint was written
	last         uint64
	numbers      []uint64
	records      [][]byte
}

// New returns an empty disk whose syncs take so long.
func New(d journal.Durability, latency time.Duration) *Disk {
	return &Disk{durability: d, latency: latency}
}

// Open returns the journal that is there. The one before mustn't be used any more: it has failed.
func (d *Disk) Open() *Journal {
	d.Crash()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.open = &Journal{disk: d, syncRequested: make(chan struct{}, 1), progress: make(chan struct{})}
	d.open.ctx, d.open.end = context.WithCancelCause(context.Background())
	go d.open.flushLoop()
	return d.open
}

// Leave ends the journal that is open, as its process has died. What was appended is there; at
// Async only what the system had by then.
func (d *Disk) Crash() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.open != nil && d.open.err == nil {
		d.open.fail(errCrashed)
		if d.durability == journal.Async {
			d.written = d.flushed.clone()
		}
	}
}

// Break ends the journal that is open with an error, as a disk does that can't be written.
func (d *Disk) Break() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.open.fail(errBroken)
}

// Fill says whether the disk is full from now on, whatever is cut off.
func (d *Disk) Fill(full bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.full = full
}

// Hang says whether the disk takes nothing from now on, and says nothing of it.
func (d *Disk) Hang(hangs bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.hangs = hangs
}

// CutPower is Leave, and forgets what isn't durable.
func (d *Disk) CutPower() {
	d.Crash()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.written, d.flushed = d.durable.clone(), d.durable.clone()
}

func (s state) clone() state {
	s.incarnations, s.numbers, s.records = slices.Clone(s.incarnations), slices.Clone(s.numbers), slices.Clone(s.records)
	return s
}

var (
	errCrashed = errors.New("fakedisk: the process has died")
	errClosed  = errors.New("fakedisk: closed")
	errBroken  = errors.New("fakedisk: the disk is broken")
)

// Journal is a journal.Journal.
type Journal struct {
	disk          *Disk
	ctx           context.Context
	end           context.CancelCauseFunc
	syncRequested chan struct{} // capacity 1

	// guarded by the disk's mu
	err      error
	progress chan struct{} // closed, and made anew, when more is durable
}

func (j *Journal) fail(err error) {
	if j.err == nil {
		j.err = err
		j.end(err)
	}
}

// flushes makes durable what was written, when somebody asks for it, or after a while.
func (j *Journal) flushLoop() {
	t := time.NewTicker(flushInterval)
	defer t.Stop()
	for {
		syncs := j.disk.durability == journal.Sync
		select {
		case <-j.syncRequested:
		case <-t.C:
			syncs = true
		case <-j.ctx.Done():
			return
		}
		j.disk.mu.Lock()
		now := j.disk.written
		now.numbers, now.records = slices.Clip(now.numbers), slices.Clip(now.records)
		if now.last > j.disk.flushed.last && !j.disk.hangs && j.err == nil {
			j.disk.flushed = now
			j.signalProgress()
		}
		needsSync := syncs && now.last > j.disk.durable.last && !j.disk.hangs
		j.disk.mu.Unlock()
		if !needsSync {
			continue
		}
		if j.disk.latency > 0 {
			select {
			case <-time.After(j.disk.latency):
			case <-j.ctx.Done(): // a test's bubble ends with its goroutines
				return
			}
		}
		j.disk.mu.Lock()
		if j.err == nil {
			j.disk.durable = now
			j.signalProgress()
		}
		j.disk.mu.Unlock()
	}
}

func (j *Journal) signalProgress() {
	close(j.progress)
	j.progress = make(chan struct{})
}

// Full says that the disk wants a cut, as disk.Journal.Full does.
func (j *Journal) Full() bool {
	j.disk.mu.Lock()
	defer j.disk.mu.Unlock()
	return j.disk.full || len(j.disk.written.records) > maxRecords
}

// SetCrashRecord implements journal.CrashRecorder.
func (j *Journal) SetCrashRecord(record []byte) {
	j.disk.mu.Lock()
	defer j.disk.mu.Unlock()
	if j.err == nil {
		j.disk.crash = slices.Clone(record)
	}
}

// CrashRecord implements journal.CrashRecorder.
func (j *Journal) CrashRecord() []byte {
	j.disk.mu.Lock()
	defer j.disk.mu.Unlock()
	return slices.Clone(j.disk.crash)
}

// Durability implements journal.Journal.
func (j *Journal) Durability() journal.Durability { return j.disk.durability }

// Past implements journal.Journal.
func (j *Journal) Load() (journal.Contents, error) {
	j.disk.mu.Lock()
	defer j.disk.mu.Unlock()
	s := j.disk.written.clone()
	p := journal.Contents{Owner: s.owner, Incarnations: s.incarnations, Copied: s.copied}
	if p.IsEmpty() || j.err != nil {
		return p, j.err
	}
	p.Records = func(yield func([]byte, error) bool) {
		for _, r := range s.records {
			if !yield(r, nil) {
				return
			}
		}
	}
	if s.checkpoint != nil {
		p.Checkpoint = func() (journal.File, error) { return file{bytes.NewReader(s.checkpoint)}, nil }
	}
	return p, nil
}

// change makes a change, and waits until it is durable.
func (j *Journal) change(edit func(*state) error) error {
	j.disk.mu.Lock()
	err := j.err
	var number uint64
	if err == nil {
		next := j.disk.written
		if err = edit(&next); err == nil {
			next.last++
			number = next.last
			if next.resetAt == 0 {
				next.resetAt = number
			}
			j.disk.written = next
		}
	}
	j.disk.mu.Unlock()
	if err == nil {
		j.RequestSync()
		_, err = j.WaitDurable(context.Background(), number-1)
	}
	if err == nil && j.disk.durability == journal.Async { // who makes a change waits for the disk all the same
		j.disk.mu.Lock()
		defer j.disk.mu.Unlock()
		if j.disk.durable.last < number {
			j.disk.durable = j.disk.flushed
		}
	}
	return err
}

// Begin implements journal.Journal.
func (j *Journal) Reset(owner journal.Owner, incarnation uint64, c journal.CheckpointWriter) error {
	return j.change(func(s *state) error {
		if has := s.owner; has.Group != 0 && (has.Group != owner.Group || has.Service != owner.Service ||
			has.Replica != owner.Replica) {
			return &journal.OwnerError{Has: has, Wants: owner}
		}
		*s = state{owner: owner, incarnations: []uint64{incarnation}, last: s.last}
		if c != nil {
			s.checkpoint = c.(*checkpointWriter).bytes()
		}
		return nil
	})
}

// Continue implements journal.Journal.
func (j *Journal) AddIncarnation(incarnation uint64) error {
	return j.change(func(s *state) error {
		if len(s.incarnations) == 0 {
			return errors.New("fakedisk: no state")
		}
		s.incarnations = append(slices.Clone(s.incarnations), incarnation)
		return nil
	})
}

// Append implements journal.Journal.
func (j *Journal) Append(parts ...[]byte) uint64 {
	j.disk.mu.Lock()
	defer j.disk.mu.Unlock()
	s := &j.disk.written
	if len(s.incarnations) == 0 || j.err != nil {
		return s.last
	}
	s.last++
	s.numbers, s.records = append(s.numbers, s.last), append(s.records, bytes.Join(parts, nil))
	return s.last
}

// Sync implements journal.Journal.
func (j *Journal) RequestSync() {
	select {
	case j.syncRequested <- struct{}{}:
	default:
	}
}

// Durable implements journal.Journal.
func (j *Journal) WaitDurable(ctx context.Context, above uint64) (uint64, error) {
	for {
		j.disk.mu.Lock()
		upTo, progress, err := j.disk.durable.last, j.progress, j.err
		if j.disk.durability == journal.Async {
			upTo = j.disk.flushed.last
		}
		j.disk.mu.Unlock()
		if err != nil || upTo > above {
			return upTo, err
		}
		select {
		case <-progress:
		case <-j.ctx.Done():
		case <-ctx.Done():
			return 0, context.Cause(ctx)
		}
	}
}

// Cut implements journal.Journal.
func (j *Journal) NewCheckpoint() (journal.CheckpointWriter, error) {
	j.disk.mu.Lock()
	defer j.disk.mu.Unlock()
	return &checkpointWriter{j: j, resetAt: j.disk.written.resetAt}, j.err
}

// Close implements journal.Journal.
func (j *Journal) Close() error {
	j.disk.mu.Lock()
	defer j.disk.mu.Unlock()
	if j.err == nil {
		j.disk.durable = j.disk.written.clone()
		j.disk.flushed = j.disk.durable
	}
	j.fail(errClosed)
	if errors.Is(j.err, errClosed) {
		return nil
	}
	return j.err
}

type checkpointWriter struct {
	j       *Journal
	resetAt uint64 // of the state as of which it is
	written bytes.Buffer
}

func (c *checkpointWriter) bytes() []byte { return append([]byte{}, c.written.Bytes()...) }

// Write implements io.Writer.
func (c *checkpointWriter) Write(b []byte) (int, error) { return c.written.Write(b) }

// Read implements journal.Cut.
func (c *checkpointWriter) Read() (journal.File, error) { return file{bytes.NewReader(c.bytes())}, nil }

// Keep implements journal.Cut.
func (c *checkpointWriter) Commit(upTo uint64) error {
	return c.j.change(func(s *state) error {
		if len(s.incarnations) == 0 || s.resetAt != c.resetAt {
			return errors.New("fakedisk: the cut is of a state that was replaced")
		}
		n, _ := slices.BinarySearch(s.numbers, upTo+1)
		s.checkpoint, s.numbers, s.records = c.bytes(), s.numbers[n:], s.records[n:]
		s.copied = false
		return nil
	})
}

// Close implements journal.Cut.
func (*checkpointWriter) Close() error { return nil }

type file struct{ *bytes.Reader }

func (file) Close() error { return nil }
