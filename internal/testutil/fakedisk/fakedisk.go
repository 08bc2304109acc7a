// Package fakedisk provides in-memory journals for tests in virtual time. A journal survives a
// simulated process crash, and loses its unsynced data in a simulated power cut.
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

// maxRecords is the number of records above which a disk from New reports that it is full.
const maxRecords = 1000

// flushInterval is how often appended records are synced without an explicit request.
const flushInterval = 25 * time.Millisecond

// Disk stores one replica's journal. Its methods are safe for concurrent use.
type Disk struct {
	durability journal.Durability
	latency    time.Duration // duration of a sync
	unlimited  bool          // only Fill makes the disk full

	mu          sync.Mutex // guards the fields below
	written     state      // all writes so far
	flushed     state      // writes in the OS page cache, which survive a process crash at Async
	durable     state
	open        *Journal
	hung        bool
	delaysSyncs bool // see DelaySyncs
	full        bool
	crash       []byte // set by SetCrashRecord; survives CutPower, which is the harder case for recovery
	aside       []*Disk
}

// state is a journal's contents. Its slices are append-only, so copies may share them.
type state struct {
	owner        journal.Owner
	incarnations []uint64
	resetAt      uint64 // journal position of the last Reset
	checkpoint   []byte
	copied       bool // the files were copied since the last checkpoint
	last         uint64
	numbers      []uint64
	records      [][]byte
}

// New returns an empty disk with the given sync latency. It is small, to provoke checkpoints and
// handovers: see maxRecords.
func New(d journal.Durability, latency time.Duration) *Disk {
	return &Disk{durability: d, latency: latency}
}

// NewUnlimited is like New for a disk that is full only after Fill.
func NewUnlimited(d journal.Durability, latency time.Duration) *Disk {
	return &Disk{durability: d, latency: latency, unlimited: true}
}

// Open opens the disk's journal. A previously opened Journal fails as if by Crash.
func (d *Disk) Open() *Journal {
	d.Crash()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.open = &Journal{disk: d, syncRequested: make(chan struct{}, 1), progress: make(chan struct{})}
	d.open.ctx, d.open.end = context.WithCancelCause(context.Background())
	go d.open.flushLoop()
	return d.open
}

// Crash fails the open journal as if its process had died. All appended records survive, except
// that unflushed ones are lost at Async.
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

// Break fails the open journal with a write error.
func (d *Disk) Break() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.open.fail(errBroken)
}

// Fill sets whether the disk is full, regardless of compaction.
func (d *Disk) Fill(full bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.full = full
}

// DelaySyncs suspends or resumes the syncs of appended records. At Async the journal keeps
// acknowledging them meanwhile, like one on a disk whose syncs are slow.
func (d *Disk) DelaySyncs(delayed bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.delaysSyncs = delayed
}

// Hang sets whether flushes and syncs stall without an error.
func (d *Disk) Hang(hung bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.hung = hung
}

// CutPower is like Crash, but also discards all unsynced data.
func (d *Disk) CutPower() {
	d.Crash()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.written = d.durable.clone()
	d.flushed = d.durable.clone()
}

func (s state) clone() state {
	s.incarnations = slices.Clone(s.incarnations)
	s.numbers = slices.Clone(s.numbers)
	s.records = slices.Clone(s.records)
	return s
}

var (
	errCrashed = errors.New("fakedisk: the process has died")
	errClosed  = errors.New("fakedisk: closed")
	errBroken  = errors.New("fakedisk: the disk is broken")
)

// Journal implements journal.Journal.
type Journal struct {
	disk          *Disk
	ctx           context.Context
	end           context.CancelCauseFunc
	syncRequested chan struct{} // capacity 1

	// guarded by the disk's mu
	err      error
	progress chan struct{} // closed and replaced after each flush or sync
}

func (j *Journal) fail(err error) {
	if j.err == nil {
		j.err = err
		j.end(err)
	}
}

// HasCrashed reports whether the journal's process has died.
func (j *Journal) HasCrashed() bool { return errors.Is(context.Cause(j.ctx), errCrashed) }

// flushLoop makes writes durable, on request and periodically.
func (j *Journal) flushLoop() {
	t := time.NewTicker(flushInterval)
	defer t.Stop()
	for {
		shouldSync := j.disk.durability == journal.Sync
		select {
		case <-j.syncRequested:
		case <-t.C:
			shouldSync = true
		case <-j.ctx.Done():
			return
		}
		j.disk.mu.Lock()
		now := j.disk.written
		now.numbers = slices.Clip(now.numbers)
		now.records = slices.Clip(now.records)
		if now.last > j.disk.flushed.last && !j.disk.hung && j.err == nil {
			j.disk.flushed = now
			j.signalProgress()
		}
		needsSync := shouldSync && now.last > j.disk.durable.last && !j.disk.hung && !j.disk.delaysSyncs
		latency := j.disk.latency
		j.disk.mu.Unlock()
		if !needsSync {
			continue
		}
		if latency > 0 {
			select {
			case <-time.After(latency):
			case <-j.ctx.Done(): // a synctest bubble cannot end until this goroutine exits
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

// Full reports whether the journal needs a checkpoint to free space, like disk.Journal.Full.
func (j *Journal) Full() bool {
	j.disk.mu.Lock()
	defer j.disk.mu.Unlock()
	exceedsLimit := !j.disk.unlimited && len(j.disk.written.records) > maxRecords
	return j.disk.full || exceedsLimit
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

// Load implements journal.Journal.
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

// change applies edit and waits until the result is durable.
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
	if err == nil && j.disk.durability == journal.Async { // unlike appends, these changes are always synced
		j.disk.mu.Lock()
		defer j.disk.mu.Unlock()
		if j.disk.durable.last < number {
			j.disk.durable = j.disk.flushed
		}
	}
	return err
}

// Reset implements journal.Journal.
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

// AddIncarnation implements journal.Journal.
func (j *Journal) AddIncarnation(incarnation uint64) error {
	return j.change(func(s *state) error {
		if len(s.incarnations) == 0 {
			return errors.New("fakedisk: journal is empty")
		}
		s.incarnations = slices.Compact(append(slices.Clone(s.incarnations), incarnation))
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
	s.numbers = append(s.numbers, s.last)
	s.records = append(s.records, bytes.Join(parts, nil))
	return s.last
}

// RequestSync implements journal.Journal.
func (j *Journal) RequestSync() {
	select {
	case j.syncRequested <- struct{}{}:
	default:
	}
}

// WaitDurable implements journal.Journal.
func (j *Journal) WaitDurable(ctx context.Context, above uint64) (uint64, error) {
	for {
		j.disk.mu.Lock()
		upTo := j.disk.durable.last
		progress := j.progress
		err := j.err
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

// Synced implements journal.Journal.
func (j *Journal) Synced() uint64 {
	j.disk.mu.Lock()
	defer j.disk.mu.Unlock()
	return j.disk.durable.last
}

// NewCheckpoint implements journal.Journal.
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
	resetAt uint64 // state.resetAt when the checkpoint was started
	written bytes.Buffer
}

func (c *checkpointWriter) bytes() []byte { return append([]byte{}, c.written.Bytes()...) }

// Write implements io.Writer.
func (c *checkpointWriter) Write(b []byte) (int, error) { return c.written.Write(b) }

func (c *checkpointWriter) Read() (journal.File, error) { return file{bytes.NewReader(c.bytes())}, nil }

func (c *checkpointWriter) Commit(upTo uint64) error {
	return c.j.change(func(s *state) error {
		if len(s.incarnations) == 0 || s.resetAt != c.resetAt {
			return errors.New("fakedisk: journal was reset after the checkpoint started")
		}
		n, _ := slices.BinarySearch(s.numbers, upTo+1)
		s.checkpoint = c.bytes()
		s.numbers = s.numbers[n:]
		s.records = s.records[n:]
		s.copied = false
		return nil
	})
}

func (*checkpointWriter) Close() error { return nil }

type file struct{ *bytes.Reader }

func (file) Close() error { return nil }

// SetLatency sets the duration of later syncs.
func (d *Disk) SetLatency(latency time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.latency = latency
}
