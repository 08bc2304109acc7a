package simulation

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/restore"
	snapshotfile "github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Disaster is a loss that the group survives only with an operator's help. It follows the plan's
// faults, so it meets the state that they left behind, and the clients keep calling during it.
type Disaster struct {
	// Remedy is "reattach" (the store loses its data), "snapshot" (all replicas lose their state,
	// and a snapshot file is restored) or "journal" (the same, but one journal is left). With
	// "raise" the operator acts in time: a rolling restart adds synced disks before a power cut.
	Remedy string
	Wait   time.Duration // between the steps
	// Crash is a role. With "reattach" it crashes while the store is empty. Otherwise it crashes
	// once the group is running again, and with "raise" also after each restart. It may be empty.
	Crash   string
	Replica int // the one that restores the state, or restarts first
}

const (
	reattached      = "a group was re-attached to an empty store"
	restoredFile    = "a group was restored from a snapshot file"
	restoredJournal = "a group was restored from a journal"
	replaced        = "a group was replaced"
	raised          = "a group survived a power cut after its durability was raised"

	reattachedAfterLoss = "a group was re-attached without replicas that may have served alone"
)

// maxDisasterLoad limits the workload of a Disaster, so that a stuck command fails quickly.
const maxDisasterLoad = 15 * time.Second

// drawOperations adds the operator's commands to some plans.
func (p *Plan) drawOperations() {
	p.Replace = newRNG(p.Seed, 3711).percent(6)
	switch d, u := newRNG(p.Seed, 3712), p.Upgrade; {
	case u == nil:
	case u.Strategy == "full" && d.percent(50):
		u.Strategy = promoteFull
		u.Defect = "miscounts"
	case u.Strategy != "full" && p.Passive == 0 && d.percent(25): // a passive canary notices nothing
		u.Strategy = oneOf(d, promoteForced, promoteLast)
	}
	d := newRNG(p.Seed, 3713)
	if p.Scope == Backup || p.Hostile || p.OutageOnly || p.Upgrade != nil || p.Shards != nil || !d.percent(35) {
		return
	}
	remedies := []string{"reattach"}
	if p.Second == nil { // a restore would make the two banks inconsistent
		remedies = append(remedies, "snapshot")
		if p.Disks != journal.InMemory {
			remedies = append(remedies, "journal", "journal")
		}
	}
	p.Disaster = &Disaster{
		Remedy: oneOf(d, remedies...), Crash: oneOf(d, "", "primary", "primary", "backup0"),
		Wait:    d.between(time.Millisecond, oneOf(d, 20*time.Millisecond, 1500*time.Millisecond)),
		Replica: d.IntN(p.Replicas),
	}
	if p.Disks != journal.Sync && newRNG(p.Seed, 3714).percent(35) {
		p.Disaster.Remedy = "raise"
	}
}

// retry repeats an operator's command until it succeeds, and ends the run if it never does.
func (r *run) retry(name string, command func(context.Context) error) {
	ctx, cancel := context.WithTimeout(r.ctx, 2*recoveryTimeout)
	defer cancel()
	for err := command(ctx); err != nil; err = command(ctx) {
		r.trace("      cannot %s: %v", name, err)
		if ctx.Err() != nil {
			r.t.Fatalf("liveness: cannot %s: %v", name, err)
		}
		time.Sleep(500 * time.Millisecond)
	}
	r.trace("done   %s", name)
}

// command retries a call to the Admin service of replica i.
func (r *run) command(name string, i int, f func(context.Context, pb.AdminClient) error) {
	r.retry(name, func(ctx context.Context) error {
		to, ok := r.cluster.View().Replica(r.replicaHost(i))
		if !ok {
			return errors.New("the replica is not registered")
		}
		return r.admin(ctx, to, recoveryTimeout, f)
	})
}

func (r *run) allReplicas() (all []int) {
	for i := range r.plan.Replicas {
		all = append(all, i)
	}
	return all
}

// destroyGroup kills all replicas at once and gives them empty disks. It returns the old disks.
func (r *run) destroyGroup() (old []*fakedisk.Disk) {
	r.trace("all replicas lose their state")
	old = slices.Clone(r.disks)
	for i := range r.plan.Replicas {
		r.cluster.Crash(i)
		old[i].Crash()
	}
	for i := range r.plan.Replicas {
		r.cluster.Kill(i)
		r.disks[i] = fakedisk.New(r.plan.Disks, syncLatency)
	}
	return old
}

func (r *run) startReplica(i int) {
	r.cluster.Start(i)
	r.copies.track(i, r.cluster.Replica(i))
}

// replaceGroup destroys a group that has executed a call, and replaces it. The workload then runs
// on the replacement, whose ledger must not contain that call.
func (r *run) replaceGroup() {
	conn := r.dial("former")
	defer conn.Close()
	call := func() error {
		ctx, cancel := context.WithTimeout(r.ctx, recoveryTimeout)
		defer cancel()
		_, err := Invoke(ctx, conn, Request{ID: "before the replacement", Op: "add", A: 1})
		return err
	}
	if err := call(); err != nil {
		r.t.Fatalf("liveness: a call failed without any fault: %v", err)
	}
	old := r.cluster.View().Group.ID
	r.destroyGroup()
	for i := range r.plan.Replicas {
		r.startReplica(i)
	}
	r.command("replace the group", 0, func(ctx context.Context, c pb.AdminClient) error {
		_, err := c.ReplaceGroup(ctx, &pb.ReplaceGroupRequest{Group: group, Replaces: old})
		return err
	})
	r.requireReady(r.allReplicas()...)
	if err := call(); status.Code(err) != codes.DataLoss {
		r.t.Fatalf("silent loss: a client of the replaced group got %v, want DataLoss", err)
	}
	r.coverage.add(replaced, 1)
}

// surviveDisaster executes the plan's Disaster.
func (r *run) surviveDisaster() {
	r.requireReady(r.allReplicas()...)
	r.disaster.from = r.elapsed()
	defer func() { r.disaster.to = r.elapsed() }()
	stop := make(chan struct{})
	var workers sync.WaitGroup
	stopWorkers := sync.OnceFunc(func() { close(stop) })
	defer time.AfterFunc(maxDisasterLoad, stopWorkers).Stop()
	defer workers.Wait()
	defer stopWorkers()
	const firstWorker = 20 // above those of the plan's workload
	for i, c := range r.clients[:r.plan.Clients] {
		workers.Go(func() { c.runWorker(firstWorker+i, stop) })
		if r.plan.StreamWorkers > 0 && i < 2 {
			workers.Go(func() { c.runStreamWorker(firstWorker+i, stop) })
		}
	}
	d := r.plan.Disaster
	time.Sleep(firstWorker*1237*time.Microsecond + d.Wait) // the workers start staggered
	switch d.Remedy {
	case "reattach":
		r.reattach()
	case "raise":
		r.raiseDurability()
		if r.plan.Level != understudy.Stable { // a power cut could lose the latest writes
			stopWorkers()
			workers.Wait()
			time.Sleep(time.Second)
		}
		r.cutAllPower()
	default:
		r.restore()
	}
	time.Sleep(d.Wait)
	if d.Remedy == "reattach" { // the new store must be able to elect a successor
		r.requireReady(r.allReplicas()...)
		r.crashRole("primary")()
	} else {
		r.crashRole(d.Crash)()
	}
	stopWorkers()
	r.requireReady(r.allReplicas()...)
}

// crashRole crashes the replica that has a role, if the group can survive that. The returned
// function restarts it.
func (r *run) crashRole(role string) func() {
	var restart func()
	if role != "" {
		restart = r.nemesis.inject(Fault{At: r.elapsed(), Kind: "crash", Hosts: []string{role}}, nil)
	}
	return func() {
		if restart != nil {
			time.Sleep(20 * time.Millisecond)
			restart()
		}
	}
}

// reattach empties the store for good, and writes the group's record to it again.
func (r *run) reattach() {
	n := r.nemesis
	d := r.plan.Disaster
	before := n.view()
	if n.inject(Fault{At: r.elapsed(), Kind: "store emptied"}, nil) == nil {
		return
	}
	time.Sleep(d.Wait)
	restart := r.crashRole(d.Crash)
	time.Sleep(d.Wait)
	var running []int
	var stopped []string
	for i := range r.plan.Replicas {
		if n.isCrashed(i) {
			stopped = append(stopped, r.replicaHost(i))
		} else {
			running = append(running, i)
		}
	}
	at := hostIndex(before.Primary.Name)
	if n.isCrashed(at) {
		at = running[d.Replica%len(running)]
	}
	began := r.elapsed()
	r.retry("reattach", func(ctx context.Context) error { return r.cluster.Replica(at).Reattach(ctx, stopped...) })
	mayHaveServedAlone := len(stopped) > 0
	if mayHaveServedAlone {
		r.recordAcceptedLoss(began)
	}
	n.mu.Lock()
	n.original = nil
	n.mu.Unlock()
	restart()
	r.coverage.add(reattached, 1)
	r.coverage.add(reattachedAfterLoss, boolToInt(mayHaveServedAlone))
}

// raiseDurability restarts one replica after the other with an empty, synced disk. In between the
// group has mixed durabilities, and fails over.
func (r *run) raiseDurability() {
	n := r.nemesis
	d := r.plan.Disaster
	for k := range r.plan.Replicas {
		i := (d.Replica + k) % r.plan.Replicas
		end := oneOf(newRNG(r.plan.Seed, uint64(3720+k)), "stop", "crash")
		r.retry("end "+r.replicaHost(i), func(context.Context) error {
			r.requireReady(r.allReplicas()...)
			if n.crash(i, end) == nil {
				return errors.New("the group needs its state")
			}
			return nil
		})
		time.Sleep(d.Wait)
		n.reap(i)
		r.disks[i].Crash()
		r.disks[i] = fakedisk.New(journal.Sync, syncLatency)
		r.hasDisk |= 1 << i
		n.restart(i)
		r.requireReady(r.allReplicas()...)
		r.crashRole(d.Crash)()
	}
	r.requireReady(r.allReplicas()...)
	r.retry("await the new durability", func(context.Context) error {
		if got := r.cluster.View().Group.Durability; got != journal.Sync.String() {
			return fmt.Errorf("the record has %q", got)
		}
		return nil
	})
}

// cutAllPower cuts the power of all replicas and restarts them. It bypasses the nemesis's records,
// so that the checks allow no loss.
func (r *run) cutAllPower() {
	r.trace("all replicas lose power")
	for i := range r.plan.Replicas {
		r.recordDisconnect(r.replicaHost(i), "")
		r.nemesis.kill(i)
		r.disks[i].CutPower()
	}
	for i := range r.plan.Replicas {
		r.nemesis.restart(i)
	}
	r.requireReady(r.allReplicas()...)
	r.coverage.add(raised, 1)
}

// restore destroys the group, and re-creates it from a snapshot file or from the primary's journal.
func (r *run) restore() {
	d := r.plan.Disaster
	old := r.cluster.View()
	var file []byte
	if d.Remedy == "snapshot" {
		file = r.saveSnapshot()
		time.Sleep(d.Wait)
	} else {
		r.discarded.from = r.elapsed() - maxUnsynced
	}
	disks := r.destroyGroup()
	r.discarded.to = r.elapsed()
	if d.Remedy == "journal" {
		file = r.readJournal(disks[hostIndex(old.Primary.Name)])
	}
	for i := range r.plan.Replicas {
		r.startReplica(i)
	}
	r.restoreSnapshot(file, old.Group.ID)
	r.retry("await the restored group", r.cluster.Replica(d.Replica).Ready)
	r.coverage.add(map[string]string{"snapshot": restoredFile, "journal": restoredJournal}[d.Remedy], 1)
}

// readJournal returns the journal on a stopped replica's disk as a snapshot file.
func (r *run) readJournal(disk *fakedisk.Disk) []byte {
	defer disk.Crash()
	var file bytes.Buffer
	contents, err := disk.Open().Load()
	if err == nil {
		err = restore.WriteJournal(&file, contents)
	}
	if err != nil {
		r.t.Fatalf("cannot read the primary's journal: %v", err)
	}
	return file.Bytes()
}

// saveSnapshot looks up the primary for each attempt, because one with a full disk hands over.
func (r *run) saveSnapshot() []byte {
	var file bytes.Buffer
	save := func(ctx context.Context, c pb.AdminClient) error {
		r.discarded.from = r.elapsed()
		file.Reset()
		stream, err := c.SaveSnapshot(ctx, &pb.SaveSnapshotRequest{Group: group, AbortStreams: true})
		if err != nil {
			return err
		}
		return snapshotfile.ReceiveChunks(&file, stream.Recv)
	}
	r.retry("save a snapshot", func(ctx context.Context) error {
		view := r.cluster.View()
		primary, ok := view.Locate(view.Primary)
		if !ok {
			return errors.New("the primary is not registered")
		}
		return r.admin(ctx, primary, recoveryTimeout, save)
	})
	return file.Bytes()
}

func (r *run) restoreSnapshot(file []byte, old uint64) {
	r.command("restore the snapshot", r.plan.Disaster.Replica, func(ctx context.Context, c pb.AdminClient) error {
		_, err := restore.Upload(ctx, c, group, old, func(w io.Writer) error {
			_, err := w.Write(file)
			return err
		})
		if err != nil && strings.Contains(err.Error(), unresumedReason) { // acceptUnresumed completes the restore
			return nil
		}
		return err
	})
}

// overlaps reports whether s is not empty and has a moment in common with the given interval.
func (s span) overlaps(from, to time.Duration) bool { return s.to > 0 && from <= s.to && to >= s.from }
