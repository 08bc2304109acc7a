package simulation

import (
	"context"
	"fmt"
	"hash/crc32"
	"slices"
	"sync"
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	taskHastened         = "an operator retried a pending task"
	taskDiscarded        = "an operator discarded a pending task"
	runningTaskDiscarded = "an operator discarded a running task"
)

// steeringInterval is below maxTaskTime, so that the commands also meet running tasks.
const steeringInterval = 230 * time.Millisecond

// A discardLog records the operator's discards, outside all replicas. The zero value has none.
type discardLog struct {
	mu sync.Mutex
	// isConfirmed has the key of each task whose discard was requested. A request without an
	// answer may have been executed or not.
	isConfirmed map[string]bool
}

func (l *discardLog) add(key string, isConfirmed bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.isConfirmed == nil {
		l.isConfirmed = map[string]bool{}
	}
	l.isConfirmed[key] = l.isConfirmed[key] || isConfirmed
}

func (l *discardLog) find(key string) (isRequested, isConfirmed bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	isConfirmed, isRequested = l.isConfirmed[key]
	return isRequested, isConfirmed
}

// sleepUnlessStopped waits for d and returns true, unless stop is closed or the run ends first.
func (r *run) sleepUnlessStopped(d time.Duration, stop <-chan struct{}) bool {
	select {
	case <-stop:
		return false
	case <-r.ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}

// steerTasks lists the pending tasks of g, discards a quarter of them and retries the others, as
// understudyctl dead-letters --pending does, until stop is closed.
func (r *run) steerTasks(g *run, stop <-chan struct{}) {
	for r.sleepUnlessStopped(steeringInterval, stop) {
		for _, task := range r.commandTasks(g, pb.DeadLetterAction_DEAD_LETTER_ACTION_LIST_PENDING, nil) {
			if crc32.ChecksumIEEE(task.GetKey())%4 == 0 {
				r.discardTask(g, task.GetKey())
			}
		}
		hastened := r.commandTasks(g, pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY_PENDING, nil)
		r.coverage.add(taskHastened, len(hastened))
	}
}

func (r *run) discardTask(g *run, key []byte) {
	r.coverage.discards.add(string(key), false)
	for _, task := range r.commandTasks(g, pb.DeadLetterAction_DEAD_LETTER_ACTION_DISCARD_PENDING, key) {
		r.trace("discard the task %s", task.GetKey())
		r.coverage.discards.add(string(task.GetKey()), true)
		r.coverage.add(taskDiscarded, 1)
		r.coverage.add(runningTaskDiscarded, boolToInt(task.GetRunning()))
	}
}

// releaseHeldTasks retries the tasks that an accepted loss has held back. Their keys are not
// random, so the provider recognizes a repetition.
func (r *run) releaseHeldTasks() {
	if !slices.ContainsFunc(r.groups, (*run).hasAcceptedLoss) {
		return
	}
	for _, g := range r.groups { // a task may have moved with its slot
		r.commandTasks(g, pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY, nil)
		if r.plan.hasAdditions() {
			r.commandTask(g, auditTaskName, pb.DeadLetterAction_DEAD_LETTER_ACTION_RETRY, nil)
		}
	}
}

// commandTasks is commandTask for the payments.
func (r *run) commandTasks(g *run, action pb.DeadLetterAction, key []byte) []*pb.DeadLettersResponse {
	return r.commandTask(g, paymentName, action, key)
}

// commandTask sends an action on the named task to the primary of g, and returns the operations
// that it has reported.
func (r *run) commandTask(
	g *run, name string, action pb.DeadLetterAction, key []byte,
) (tasks []*pb.DeadLettersResponse) {
	view := g.nemesis.view()
	primary, ok := view.Locate(view.Primary)
	if !ok {
		return nil
	}

	// The stream always ends with an error, and a fault may cause any. The next round tries again.
	_ = g.admin(r.ctx, primary, operatorInterval, func(ctx context.Context, c pb.AdminClient) error {
		stream, err := c.DeadLetters(ctx,
			&pb.DeadLettersRequest{Group: g.cluster.Group(), Action: action, Table: name, Key: key})
		for err == nil {
			var task *pb.DeadLettersResponse
			if task, err = stream.Recv(); err == nil {
				tasks = append(tasks, task)
			}
		}
		return err
	})
	return tasks
}

// findTakenPlaces describes the primaries that still count a task as running or waiting.
func (r *run) findTakenPlaces() (taken []string) {
	for _, g := range r.groups {
		for _, task := range g.cluster.Replica(g.cluster.Primary()).Status().Tasks {
			if task.Running != 0 || task.Waiting != 0 {
				taken = append(taken, fmt.Sprintf("%s has %+v", g.cluster.Group(), task))
			}
		}
	}
	return taken
}
