package executor

import (
	"bytes"
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// writeApplier mirrors replica.WriteApplier, which documents the contract.
type writeApplier interface{ ApplyWrite(write []byte) error }

// AppliesWrites reports whether the method's service can apply recorded writes.
func (m *Method) AppliesWrites() bool {
	_, ok := m.instance().(writeApplier)
	return ok
}

const (
	maxRecordedBytes = 16 << 20 // per call
	// maxUnorderedWait limits how long a read-only stream waits for writes to be ordered. The
	// stream may hold a lock that the writing handler needs.
	maxUnorderedWait = 3 * time.Second
)

// storageRun is this replica's only execution of a primary-only handler that changes the service's
// own storage. Such storage has no rollback, so the handler is never abandoned or repeated, and the
// turn keeps the state locked until the handler has returned and a result is ordered.
type storageRun struct {
	primaryRun
	ended   chan struct{} // closed when the turn has applied a result or was interrupted
	claimed atomic.Bool   // see once
	done    chan struct{} // closed when result is final
	result  []byte        // an encoded HandlerResult; nil if the handler did not run
}

// runOnStorage is like runPrimaryOnly for a service without tables.
func (t *Turn) runOnStorage(caller metadata.MD, call handlerCall) {
	r := &storageRun{primaryRun: primaryRun{t: t, caller: caller, call: call},
		ended: make(chan struct{}), done: make(chan struct{})}
	defer close(r.ended)
	defer t.m.app.Env.storage.CompareAndSwap(r, nil)

	effect := &turn.Effect{Label: "a primary-only handler", MaxBytes: wire.MaxMessage, Speculative: true, NoQuota: true,
		Do: func(ctx context.Context, info turn.EffectInfo) turn.EffectResult {
			r.once(func() { r.execute(ctx, info) })
			return turn.EffectResult{Message: r.result}
		}}
	logged, err := t.perform(context.Background(), &t.env, effect)
	r.once(func() {}) // waits for the handler, or prevents it from starting
	t.leaveEnv()      // only backups run ApplyWrite
	defer t.enterEnv()

	// If the log has this replica's own result, the storage has its writes already. If the handler
	// has written here but the log has another result or none, the storage has diverged.
	own := r.result != nil && bytes.Equal(r.result, logged.Message)
	switch {
	case own:
		t.value = r.value
	case r.env.Writes != nil && r.env.Writes.Used():
		// The quarantine replaces the state. If the incarnation has ended, the next one does.
		t.out.defect = "this replica has made writes that were not replicated"
	}

	if err == nil {
		err = t.applyHandlerResult(logged, own)
	}
	t.fail(err)
}

// once is like sync.Once.Do, whose mutex would stop the fake clock of a test.
func (r *storageRun) once(f func()) {
	if r.claimed.CompareAndSwap(false, true) {
		f()
		close(r.done)
	}
	<-r.done
}

// execute runs the handler and sets r.result. The result holds the writes whatever else fails.
func (r *storageRun) execute(ctx context.Context, info turn.EffectInfo) {
	m := r.t.m
	quota := min(m.log.EffectQuota(), wire.MaxMessage)
	r.info = info
	r.env.Writes = turn.NewRecorder(min(quota, maxRecordedBytes))
	m.app.Env.storage.Store(r)

	done, cancel := r.start(ctx)
	defer cancel()
	<-done

	result, err := r.output()
	result.RecordedWrites = r.env.Writes.Close()
	if err == nil {
		r.result, err = Marshal(result)
	}
	if len(r.result) > quota {
		err = status.Errorf(codes.ResourceExhausted,
			"understudy: %s was executed, but its writes and its reply exceed %d bytes", *r.t.name, quota)
	}

	// The storage has changed, so the backups need the writes. Replace only the reply.
	if err != nil {
		result.Reply = &pb.LoggedReply{Status: failedResult(err).GetStatus()}
		r.value = nil
		r.result, _ = Marshal(result) // contains no strings
	}
}

// applyRecorded passes another replica's writes to the service. A failure quarantines this replica.
func (t *Turn) applyRecorded(writes [][]byte) {
	if len(writes) == 0 {
		return
	}
	err := t.m.app.RunIsolated(context.Background(), "ApplyWrite", func() error {
		for _, w := range writes {
			if err := t.method.instance().(writeApplier).ApplyWrite(w); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		t.out.defect = fmt.Sprintf("ApplyWrite failed: %q", err)
	}
}

// AwaitOrdered waits until the log has every write that a read-only stream can have seen so far, or
// until the replica can no longer order them. Only a primary-only handler that writes to the
// service's own storage exposes writes before they are logged. r is the run of such a handler, if
// its turn is open.
func (m *Machine) AwaitOrdered(ctx context.Context) error {
	r := m.app.Env.storage.Load()
	if r == nil || !r.env.Writes.Used() {
		return nil
	}
	select {
	case <-r.ended:
		return nil
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	case <-time.After(maxUnorderedWait):
		return status.Errorf(codes.Aborted, "understudy: read-only stream timed out waiting for the writes of %s; "+
			"do not hold a lock of the storage during Send", *r.t.name)
	}
}
