package node

import (
	"context"
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
)

// maxResumeAttempts is the number of consecutive checkpoints with unresumed streams after which a
// replica requests one without any stream of their methods. Clients may otherwise open such streams
// as fast as the primary aborts them.
const maxResumeAttempts = 3

// resumeFailures remembers the streams that a replica could not resume, so that its next request
// for a checkpoint has the primary abort them. It is safe for concurrent use.
type resumeFailures struct {
	mu       sync.Mutex // guards the fields below
	attempts int
	streams  []*pb.MessageID // of the last attempt
	methods  []string        // of all attempts
}

// record notes the result of restoring a checkpoint. failures lists the streams whose handlers
// could not be resumed from it. The streams are kept for one attempt, and their methods until a
// restore succeeds.
func (r *resumeFailures) record(failures []executor.ResumeFailure) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.streams = nil
	if len(failures) == 0 {
		r.attempts = 0
		r.methods = nil
		return
	}

	r.attempts++
	for _, f := range failures {
		r.streams = append(r.streams, &pb.MessageID{Session: uint64(f.ID.Session), SeqNum: uint64(f.ID.SeqNum)})
		if !slices.Contains(r.methods, f.Method) {
			r.methods = append(r.methods, f.Method)
		}
	}
}

func (r *resumeFailures) isEmpty() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.attempts == 0
}

// fillRequest adds the failures to req, unless that must abort no streams. The primary then aborts
// the streams that this replica could not resume. After repeated failures it excludes their methods
// too, because clients may keep opening such streams.
func (r *resumeFailures) fillRequest(req *pb.FetchCheckpointRequest) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if req.GetWaitForStreams() {
		return
	}

	req.UnresumedStreams = r.streams
	if r.attempts >= maxResumeAttempts {
		req.UnresumedMethods = r.methods
	}
}

// excludeUnresumed keeps the streams that a peer could not resume out of the primary's checkpoints,
// until end is called. A backup does nothing, because only an entry of the log may abort a stream.
func excludeUnresumed(ctx context.Context, m *member.State, req *pb.FetchCheckpointRequest) (end func()) {
	primary := m.ServingPrimary()
	if primary == nil {
		return func() {}
	}

	var calls []orderstate.MessageID
	for _, id := range req.GetUnresumedStreams() {
		calls = append(calls, orderstate.MessageID{
			Session: orderstate.Session(id.GetSession()), SeqNum: orderstate.SeqNum(id.GetSeqNum()),
		})
	}
	primary.Reaper.AbortForSnapshot(ctx, calls)
	return m.Executor.ExcludeStreams(req.GetUnresumedMethods())
}

// abortUnresumed aborts the streaming calls whose handlers this new primary could not resume from
// its checkpoint. It must run after the primary has begun to serve: an abort locks the call's keys,
// which a handler of the previous epoch may hold until then, waiting for its side effect.
func (p *primaryLoop) abortUnresumed() {
	in := p.in
	for {
		p.primary.Reaper.AbortUnresumed(p.primary.Ctx, in.machine.UnresumedStreams())
		if len(in.machine.UnresumedStreams()) == 0 {
			break
		}

		// The primary orders no abort during a handover. Retry, unless the epoch ends.
		if closedWithin(member.RetryInterval, p.primary.Ctx.Done()) {
			return
		}
	}

	// The aborts are in the log, so clear the mark that this replica's streams may differ from the
	// group's. That fails if it was deposed meanwhile, and must take its successor's streams.
	if !p.primary.Reaper.AcceptStreams() {
		return
	}
	in.n.unresumed.record(nil)

	// Replace the checkpoint. After a restart from it, the same handlers would fail to resume, and
	// an operator might have to accept the loss of their writes again.
	if in.n.hasJournal() {
		at, _ := in.m.CheckpointDue()
		if _, err := in.writeCheckpoint(at, false); err != nil && in.ctx.Err() == nil {
			in.log.Warn("cannot write checkpoint", "err", err)
		}
	}
}
