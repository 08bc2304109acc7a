package mover

import (
	"context"
	"fmt"
	"sync"
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A SaveFunc saves the snapshot of a group. It calls captured once the group has captured its
// state.
type SaveFunc func(ctx context.Context, group string, captured func()) error

// Save calls save for all groups of l concurrently. The snapshots form a consistent cut: a one-way
// call between the groups is either in its sender's snapshot, or executed in its receiver's. For
// that, the groups hold back such calls until all have captured their states.
//
// Save fails if a slot has moved since l was read, or if a primary changes before the last capture.
func (m *Mover) Save(ctx context.Context, l *Layout, save SaveFunc) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	// Pause every outbox before the first capture.
	paused, resume := context.WithCancel(ctx)
	defer resume()
	pauses := make([]pb.Admin_PauseOutboxClient, len(l.Groups))
	for i, g := range l.Groups {
		var err error
		if pauses[i], err = m.pauseOutbox(paused, g.Name); err != nil {
			return fmt.Errorf("wait for the one-way calls in flight: %w", err)
		}
	}

	var capturing, saving sync.WaitGroup
	capturing.Add(len(l.Groups))
	for _, g := range l.Groups {
		saving.Go(func() {
			captured := sync.OnceFunc(capturing.Done)
			defer captured()
			if err := save(ctx, g.Name, captured); err != nil {
				fail(err)
			}
		})
	}
	capturing.Wait()

	// A pause ends with its primary's epoch, so a successor may have sent calls between two
	// captures. The outboxes need not stay paused while the snapshots are written.
	for i, g := range l.Groups {
		if err := m.confirmPause(pauses[i], g.Name, resume); err != nil {
			fail(fmt.Errorf("a primary has changed, so the snapshots may be inconsistent; try again: %w", err))
		}
	}
	resume()
	saving.Wait()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}

	// A slot that has moved between two captures could be in both snapshots, or in neither.
	after, err := m.Survey(ctx, false)
	if err == nil {
		err = after.CheckComplete()
	}
	if err == nil && !after.HasSameRecords(l) {
		return fmt.Errorf("slots of %s moved while it was saved; try again when no mover is running", l.Service)
	}
	return err
}

// pauseOutbox returns a stream that pauses a group's outbox until ctx ends.
func (m *Mover) pauseOutbox(ctx context.Context, group string) (stream pb.Admin_PauseOutboxClient, err error) {
	err = m.retry(ctx, func() (err error) {
		attempt, cancel := context.WithCancel(ctx)
		if err = m.attempt(attempt, group, func(admin pb.AdminClient) (err error) {
			stream, err = admin.PauseOutbox(attempt)
			return err
		}); err == nil {
			err = m.confirmPause(stream, group, cancel)
		}
		if err != nil {
			cancel()
		} else {
			context.AfterFunc(ctx, cancel)
		}
		return err
	})
	return stream, err
}

// confirmPause makes one exchange on a stream, which cancel ends.
func (m *Mover) confirmPause(stream pb.Admin_PauseOutboxClient, group string, cancel func()) error {
	defer time.AfterFunc(scanTimeout, cancel).Stop()
	_ = stream.Send(&pb.PauseOutboxRequest{Group: group}) // Recv has the error
	_, err := stream.Recv()
	return m.checkResult(group, err)
}
