package main

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/queue/queuepb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

func TestMain(m *testing.M) { suite.TestMain(m) }

// Runs the suite until its kills, moves and upgrade are complete.
func TestQueueSurvivesKillsMovesAndUpgrade(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and seven processes")
	}
	var out strings.Builder
	cfg := demo.Config{Duration: time.Second, KillEvery: 500 * time.Millisecond, Replicas: 3, Level: understudy.Stable}
	ok, err := suite.Runner(t, cfg, suite.Callers).Run(t.Context(), t.Context(), &out)
	if !ok || err != nil || !strings.Contains(out.String(), " failed=0 lost=0 duplicated=0 ") {
		t.Errorf("Run() = %v, %v; want true, nil and no errors in the result line", ok, err)
	}
	t.Log(out.String())
}

func TestCheckerFindsLostAndDuplicatedWork(t *testing.T) {
	for name, tc := range map[string]struct {
		spoil            func(*checker, *pb.Job, map[string]queueState)
		lost, duplicated bool
	}{
		"nothing":     {spoil: func(*checker, *pb.Job, map[string]queueState) {}},
		"two workers": {func(c *checker, j *pb.Job, _ map[string]queueState) { c.leased(j) }, false, true},
		"two acks":    {func(c *checker, j *pb.Job, _ map[string]queueState) { c.acknowledged(j) }, false, true},
		"no queue":    {func(_ *checker, j *pb.Job, s map[string]queueState) { delete(s, j.Queue) }, true, false},
		"unfinished": {func(c *checker, j *pb.Job, s map[string]queueState) {
			c.enqueued(&pb.Job{Queue: j.Queue, Id: 2})
			s[j.Queue] = queueState{LastJob: 2, LastEvent: 3}
		}, true, false},
	} {
		c := newChecker()
		j := &pb.Job{Queue: busyQueues[0], Id: 1}
		c.enqueued(j)
		c.leased(j)
		c.acknowledged(j)
		for state := pb.State_READY; state <= pb.State_DONE; state++ {
			c.watched(j.Queue, &pb.Event{Number: uint64(state), Job: j.Id, State: state})
		}
		stored := map[string]queueState{j.Queue: {LastJob: 1, LastEvent: 3}}
		tc.spoil(c, j, stored)
		v := verify(c.observations(), map[string]replicaState{"a": {Queues: stored}}, "a")
		if v.Lost > 0 != tc.lost || v.Duplicated > 0 != tc.duplicated {
			t.Errorf("%s: got %+v, want lost %v and duplicated %v", name, v, tc.lost, tc.duplicated)
		}
	}
}
