package simulation

import (
	"context"
	"sync"
	"time"

	"filippo.io/age"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/journal/archive"
)

// archiveProcess is the journal of one process. It records what the uploader is given, so that the
// checks can tell what it could have uploaded.
type archiveProcess struct {
	*archive.Journal
	host       string
	group      *run
	keys       []age.Identity // the one that decrypts its uploads, or none
	hasCrashed func() bool

	mu    sync.Mutex // guards state
	state processState
}

type processState struct {
	role      journal.ArchiveRole // as the uploader last saw it; zero once it has stopped
	roleSince time.Time           // when the role or the origin last changed
	origin    uint64              // the entry after which the process has logged everything
}

// Archive implements journal.Archiver.
func (p *archiveProcess) Archive(ctx context.Context, source journal.ArchiveSource) {
	role := source.Role
	source.Role = func() journal.ArchiveRole {
		current := role()
		p.setRole(current)
		return current
	}

	defer p.setRole(journal.ArchiveRole{})
	p.Journal.Archive(ctx, source)
}

func (p *archiveProcess) setRole(role journal.ArchiveRole) {
	p.mu.Lock()
	defer p.mu.Unlock()
	old := p.state.role
	if role.Epoch != old.Epoch || role.Primary != old.Primary || role.Ready != old.Ready {
		p.state.roleSince = time.Now()
	}
	p.state.role = role
}

// Reset implements journal.Journal.
func (p *archiveProcess) Reset(owner journal.Owner, incarnation uint64, c journal.CheckpointWriter) error {
	var origin uint64
	if c != nil {
		origin = lastEntryOf(c.Read)
	}

	p.mu.Lock()
	p.state.origin = origin
	p.state.roleSince = time.Now()
	p.mu.Unlock()
	return p.Journal.Reset(owner, incarnation, c)
}

// lastEntryOf returns the last entry of a checkpoint, or 0 if there is none to read.
func lastEntryOf(open func() (journal.File, error)) uint64 {
	if open == nil {
		return 0
	}
	f, err := open()
	if err != nil {
		return 0
	}
	defer f.Close()

	header, _ := checkpoint.Peek(f, f.Size(), "executed") // a nil header has the entry 0
	return header.GetExecuted()
}

// currentState returns the zero state for a process that has crashed.
func (p *archiveProcess) currentState() processState {
	if p.hasCrashed() {
		return processState{}
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	return p.state
}
