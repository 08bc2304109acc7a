package simulation

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	snapshotfile "github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// Loads checks that what was saved can be loaded.
type Loads struct {
	// SampleAt is when the primary saves a checkpoint, which a fresh replica later restores.
	// It is 0 if the group calls another one, because a restore would repeat those calls.
	SampleAt time.Duration
	// WrongResume adds streams whose handler, when it resumes, "returns", "sends", "waits" or
	// "writes". It may be empty.
	WrongResume string
}

const (
	sampleRestored = "a fresh replica restored a sampled checkpoint"
	resumedWrongly = "a stream handler resumed wrongly"

	unresumedReason = "ResumeWrongly cannot resume" // a part of a replica's quarantine
)

// drawLoads sets p.Loads.
func (p *Plan) drawLoads() {
	d := newRNG(p.Seed, 6600)
	if p.Second == nil {
		p.Loads.SampleAt = d.between(time.Millisecond, p.Load)
	}
	// A promotion in acceptUnresumed would also accept the defect of an Upgrade.
	if p.StreamWorkers > 0 && !p.LogReplay && p.Upgrade == nil && d.percent(40) {
		p.Loads.WrongResume = oneOf(d, "returns", "sends", "waits", "writes")
	}
}

// resumeWrongly echoes messages, and keeps the last one as the fault with which it resumes. It
// changes no state until then, so the checks allow no loss when its stream is aborted.
func (s *Service) resumeWrongly(stream grpc.ServerStream) error {
	ctx := stream.Context()
	fault := new(wrapperspb.StringValue)
	understudy.StreamState(ctx, fault)
	s.coverage.add(resumedWrongly, boolToInt(fault.Value != ""))

	kind := fault.Value
	if s.resumesCorrectly {
		kind = ""
	}
	switch kind {
	case "returns":
		return nil
	case "waits":
		return understudy.Wait(ctx, 0, func() bool { return false })
	case "writes": // checkLedger would find the entry
		s.execute(ctx, Request{ID: "written while resuming", Op: "read", Cell: streamCell(ctx)})
		return stream.SendMsg(fault)
	case "sends":
		return stream.SendMsg(fault)
	}

	for {
		if err := stream.RecvMsg(fault); err != nil {
			return err
		}
		if err := stream.SendMsg(fault); err != nil {
			return err
		}
	}
}

// startLoads starts the work of Plan.Loads. The streams end when stop is closed.
func (r *run) startLoads(stop <-chan struct{}) {
	if r.plan.Loads.SampleAt > 0 {
		r.group.Go(r.saveSample)
	}
	if r.plan.Loads.WrongResume == "" {
		return
	}

	ctx, cancel := context.WithCancel(r.ctx)
	r.group.Go(func() {
		defer cancel()
		select {
		case <-stop:
		case <-ctx.Done():
		}
	})
	conn := r.dial("resumer")
	r.group.Go(func() { r.holdWrongStreams(ctx, conn) })
	for _, g := range r.groups {
		r.group.Go(func() { g.acceptUnresumed(r.ctx) })
	}
}

// holdWrongStreams keeps a stream of resumeWrongly open until ctx ends, and then closes conn.
func (r *run) holdWrongStreams(ctx context.Context, conn *grpc.ClientConn) {
	defer conn.Close()
	ctx = metadata.AppendToOutgoingContext(ctx, cellHeader, keyOf(0))
	desc := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	for ctx.Err() == nil {
		stream, err := conn.NewStream(ctx, desc, "/"+streamService+"/ResumeWrongly")
		if err == nil {
			err = stream.SendMsg(wrapperspb.String(r.plan.Loads.WrongResume))
		}
		for err == nil {
			err = stream.RecvMsg(new(wrapperspb.StringValue))
		}
		r.trace("stream ResumeWrongly → %v", err)
		time.Sleep(300 * time.Millisecond)
	}
}

const promotedUnresumed = "an operator tried to accept the loss of a stream's writes"

// acceptUnresumed promotes each replica whose status names a stream of resumeWrongly, until ctx
// ends. The promotion fails if another replica can serve. It is needed again if the promoted
// replica fails before the others have its state.
func (r *run) acceptUnresumed(ctx context.Context) {
	hasAccepted := false
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(operatorInterval):
		}

		for i := range r.plan.Replicas {
			p := r.cluster.Replica(i)
			reason := p.Status().Quarantine
			lacksAccepted := hasAccepted && strings.Contains(reason, "that an operator has promoted")
			if lacksAccepted || strings.Contains(reason, unresumedReason) {
				hasAccepted = true
				r.coverage.add(promotedUnresumed, 1)
				command, cancel := context.WithTimeout(ctx, operatorInterval)
				began := r.elapsed()
				r.trace("accept the unresumed stream on %s: %v", r.replicaHost(i), p.Promote(command, false))
				r.recordAcceptedLoss(began)
				cancel()
			}
		}
	}
}

// saveSample sets r.sample to the first snapshot that a primary saves from Loads.SampleAt on.
func (r *run) saveSample() {
	time.Sleep(r.plan.Loads.SampleAt)
	for r.sample == nil && r.elapsed() < r.plan.Load {
		r.sample, _ = r.trySaveSnapshot(r.ctx) // the next round retries
		time.Sleep(100 * time.Millisecond)
	}
}

// trySaveSnapshot asks the primary once for a snapshot file. It aborts no stream.
func (r *run) trySaveSnapshot(ctx context.Context) ([]byte, error) {
	view := r.cluster.View()
	primary, ok := view.Locate(view.Primary)
	if !ok {
		return nil, errors.New("the primary is not registered")
	}

	var file bytes.Buffer
	err := r.admin(ctx, primary, operatorInterval, func(ctx context.Context, c pb.AdminClient) error {
		stream, err := c.SaveSnapshot(ctx, &pb.SaveSnapshotRequest{Group: r.cluster.Group()})
		if err != nil {
			return err
		}
		return snapshotfile.ReceiveChunks(&file, stream.Recv)
	})
	if err != nil {
		return nil, err
	}
	return file.Bytes(), nil
}

// restoreSample restores r.sample, if there is one, into a fresh replica.
func (r *run) restoreSample(t testing.TB) error {
	if r.sample == nil {
		return nil
	}
	if err := newFreshRun(t, r.plan).restoreFile(r.sample); err != nil {
		return err
	}
	r.coverage.add(sampleRestored, 1)
	return nil
}

// newFreshRun returns a run with the service of p, and a store and a network of its own. It has no
// replicas and no disks.
func newFreshRun(t testing.TB, p Plan) *run {
	p.Disks = journal.InMemory
	p.StartsEarlier = false // a restore with ordinary handlers must activate their protocol
	fresh := newRun(p)
	fresh.t = t
	fresh.began = time.Now()
	fresh.quotaLifted.Store(true)
	if p.hasAdditions() { // either release must replay and restore the data of both
		fresh.switches.Store(int32(p.Seed % 2))
	}
	if p.Second != nil {
		fresh.second = newFreshRun(t, *p.Second)
	}

	opts := []understudytest.Option{understudytest.EachReplica(fresh.replicaOptions)}
	if p.Keys != nil {
		var functions []understudy.Declaration
		fresh.migrations, functions = fresh.declareMigrations()
		fresh.declared = append(p.tables(), functions...)
		opts = append(opts, understudytest.Tables(fresh.declared...))
	}
	if p.LogReplay {
		opts = append(opts, understudytest.LogReplay(maxReplayLogBytes))
	}
	fresh.cluster = understudytest.New(t, 0, fresh.register, opts...)
	return fresh
}

// restoreFile creates a group from a snapshot file, and kills it. r must come from newFreshRun.
func (r *run) restoreFile(file []byte) error {
	defer r.cluster.Kill(0)
	return r.cluster.RestoreSnapshot(r.cluster.AddReplica(), file)()
}

// restoreWithLog is like restoreFile for a file with a log. If a handler of resumeWrongly runs in
// that log either only here or only in the group, the restore stops and names it. The operator's
// promotion must then complete the restore, as in a Disaster.
func (r *run) restoreWithLog(file []byte) error {
	defer r.cluster.Kill(0)
	err := r.cluster.RestoreSnapshot(r.cluster.AddReplica(), file)()
	if err == nil || !strings.Contains(err.Error(), unresumedReason) {
		return err
	}

	ctx, cancel := context.WithTimeout(context.Background(), recoveryTimeout)
	defer cancel()
	restored := r.cluster.Replica(0)
	for restored.Status().Role != replica.RolePrimary {
		if ctx.Err() != nil {
			return fmt.Errorf("no promotion completed the restore: %w", cmp.Or(err, ctx.Err()))
		}
		err = restored.Promote(ctx, false)
		time.Sleep(operatorInterval)
	}
	return nil
}
