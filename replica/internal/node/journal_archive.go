package node

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/schema"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica/internal/wal"
)

// startArchiver starts the journal's archiver, if it has one. stop does not wait for it, because
// its storage may hang.
func (n *Node) startArchiver() (stop func()) {
	archiver, ok := n.config.Journal.(journal.Archiver)
	if !ok {
		return func() {}
	}

	release, _ := proto.Marshal(schema.WithoutFiles(n.app.Release())) // cannot fail: no invalid UTF-8
	ctx, stop := context.WithCancel(context.Background())
	go archiver.Archive(ctx, journal.ArchiveSource{
		Log:      n.log.During(logs.ArchiveFailing).Logger,
		Versions: n.config.Versions.String(), Build: n.config.Build, Schema: release,
		Role: n.archiveRole, VerifyPrimary: n.verifyPrimary,
		RequestCheckpoint: func() { n.archiveNeedsCheckpoint.Store(true) },
	})
	return stop
}

// isCheckpointDueForArchive reports whether to grant the archiver's request now. A store that keeps
// failing keeps causing requests, so their checkpoints may take only a twentieth of the time, apart
// from the waits that writeCheckpoint reports.
func (n *Node) isCheckpointDueForArchive(t wal.Timing) bool {
	return n.archiveNeedsCheckpoint.Load() && t.Age >= max(time.Second, 20*t.Attempt)
}

// archiveRole returns the replica's current role for the archiver, with the operator's skips and
// promotion, which affect a replay of the archive.
func (n *Node) archiveRole() journal.ArchiveRole {
	in := n.current()
	if in == nil {
		return journal.ArchiveRole{}
	}

	notReady, _ := in.m.NotReadyReason()
	return journal.ArchiveRole{
		Epoch:    uint64(in.m.Status().Epoch),
		Primary:  in.m.ServingPrimary() != nil,
		Ready:    notReady == "",
		Skipped:  n.skipped.list(),
		Promoted: in.m.Executor.Discarded().GetPromotedEpoch(),
	}
}

// verifyPrimary implements journal.ArchiveSource.VerifyPrimary.
func (n *Node) verifyPrimary(ctx context.Context) bool {
	in := n.current()
	if in == nil {
		return false
	}

	// An isolated primary gets no answer, and its archiver must go on uploading and reporting.
	ctx, cancel := context.WithTimeout(ctx, in.m.Timeouts().Confirmation())
	defer cancel()

	primary := in.m.ServingPrimary()
	return primary != nil && primary.VerifyPrimary(ctx) == nil
}

// skippedExecutions holds the IDs of the executions that this process has skipped. The store's list
// would not do for an archive, because an operator can withdraw a skip before or after it takes
// effect.
type skippedExecutions struct {
	mu  sync.Mutex // guards ids
	ids []string
}

func (s *skippedExecutions) add(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !slices.Contains(s.ids, id) {
		s.ids = append(s.ids, id)
	}
}

func (s *skippedExecutions) list() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.ids)
}
