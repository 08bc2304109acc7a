package scenario

import (
	"context"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// A call counts against its session's quota until the server has finished with it, which can be
// long after the client abandoned it. The client's later calls must wait instead of failing.
func TestAbandonedCallsDoNotFailLaterCalls(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		slow := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			time.Sleep(100 * time.Millisecond)
			return next(ctx, req)
		}
		c := newReflected(t, 1, registerSizes, understudytest.Logger(verbose),
			understudytest.ServerOptions(grpc.ChainUnaryInterceptor(slow)))
		conn := c.Dial("client")
		if err := do(t.Context(), conn, 0, 0); err != nil {
			t.Fatal(err)
		}
		var calls sync.WaitGroup
		expiring, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		for range 510 {
			calls.Go(func() {
				_ = do(expiring, conn, 0, 0)
				if err := do(t.Context(), conn, 0, 0); err != nil {
					t.Errorf("call after an abandoned call: %v", err)
				}
			})
		}
		calls.Wait()
	})
}

// observedJournal calls onClose whenever a received checkpoint is closed for reading.
type observedJournal struct {
	disks.Journal
	onClose func()
}

func (j observedJournal) NewCheckpoint() (disks.CheckpointWriter, error) {
	c, err := j.Journal.NewCheckpoint()
	return observedCheckpoint{c, j.onClose}, err
}

func (j observedJournal) Reset(owner disks.Owner, incarnation uint64, c disks.CheckpointWriter) error {
	return j.Journal.Reset(owner, incarnation, c.(observedCheckpoint).CheckpointWriter)
}

type observedCheckpoint struct {
	disks.CheckpointWriter
	onClose func()
}

func (c observedCheckpoint) Read() (disks.File, error) {
	f, err := c.CheckpointWriter.Read()
	return observedFile{f, c.onClose}, err
}

type observedFile struct {
	disks.File
	onClose func()
}

func (f observedFile) Close() error {
	f.onClose()
	return f.File.Close()
}

// Stop does not wait indefinitely for Restore, which may still be reading the checkpoint.
func TestCheckpointStaysOpenUntilRestoreReturns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var restoring, closed atomic.Bool
		started := make(chan struct{})
		release := make(chan struct{})
		onClose := func() {
			closed.Store(true)
			if restoring.Load() {
				t.Error("checkpoint closed during Restore")
			}
		}
		c := newReflected(t, 2, registerHooked(func(h *hooked) {
			h.restore = func(r io.Reader) error {
				restoring.Store(true)
				defer restoring.Store(false)
				close(started)
				<-release
				return h.ledger.Restore(r)
			}
		}), understudytest.Logger(verbose), understudytest.EachReplica(func(string) []replica.Option {
			disk := fakedisk.New(disks.Sync, 0)
			t.Cleanup(disk.Crash)
			return []replica.Option{
				replica.WithPassive(replica.Cold), replica.WithJournal(observedJournal{disk.Open(), onClose}),
			}
		}))
		c.Kill(0)
		<-started
		c.Kill(1)
		time.Sleep(5 * time.Second)
		close(release)
		synctest.Wait()
		if !closed.Load() {
			t.Error("checkpoint still open after Restore returned")
		}
	})
}
