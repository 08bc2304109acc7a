package replica_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// slowResetJournal signals that Reset has begun, and blocks it until proceed is closed.
type slowResetJournal struct {
	journal.Journal
	began, proceed chan struct{}
	closed         atomic.Bool // a checkpoint was closed
}

// observedCheckpoint records its Close.
type observedCheckpoint struct {
	journal.CheckpointWriter
	closed *atomic.Bool
}

func (c observedCheckpoint) Close() error {
	c.closed.Store(true)
	return c.CheckpointWriter.Close()
}

func (j *slowResetJournal) NewCheckpoint() (journal.CheckpointWriter, error) {
	c, err := j.Journal.NewCheckpoint()
	return observedCheckpoint{c, &j.closed}, err
}

func (j *slowResetJournal) Reset(owner journal.Owner, incarnation uint64, c journal.CheckpointWriter) error {
	close(j.began)
	<-j.proceed
	return j.Journal.Reset(owner, incarnation, c.(observedCheckpoint).CheckpointWriter)
}

// Closing a checkpoint deletes its file, which the journal would lack after the Reset.
func TestStoppedJoinerKeepsTheCheckpointOfARunningReset(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		disk := fakedisk.New(journal.Sync, time.Millisecond)
		defer disk.Crash()
		j := &slowResetJournal{Journal: disk.Open(), began: make(chan struct{}), proceed: make(chan struct{})}
		c := understudytest.New(t, 1, func(grpc.ServiceRegistrar) {},
			understudytest.Tables(understudy.NewTable[*emptypb.Empty]("rows")),
			understudytest.EachReplica(func(host string) []replica.Option {
				if host == "replica0" {
					return nil
				}
				return []replica.Option{replica.WithJournal(j)}
			}))

		joiner := c.AddReplica()
		c.Start(joiner)
		<-j.began
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		_ = c.Replica(joiner).Stop(ctx) // only the checkpoint matters here
		c.Kill(joiner)
		if j.closed.Load() {
			t.Error("the checkpoint was closed during Reset")
		}

		close(j.proceed)
		time.Sleep(time.Second) // for the disk
		if !j.closed.Load() {
			t.Error("the checkpoint was never closed")
		}
	})
}
