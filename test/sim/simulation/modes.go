package simulation

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

const (
	coldTookOver = "a cold backup took over after a fault"
	logReplayed  = "a replica rebuilt its service by log replay"
	writeApplied = "a replica applied a recorded write"

	maxReplayLogBytes = 256 << 20 // no workload reaches it
)

// drawStateModes makes some passive replicas cold. It gives some services without tables recorded
// writes, log replay, or both.
func (p *Plan) drawStateModes() {
	if p.Second != nil {
		p.Second.drawStateModes()
	}
	if d := newRNG(p.Seed, 3700); d.percent(50) {
		p.Cold = p.Passive & oneOf(d, -1, d.Int())
	}
	if p.Keys != nil {
		return
	}
	// A release with a defect could not replay the log, and so could never join.
	p.LogReplay = p.Upgrade == nil && newRNG(p.Seed, 3701).percent(25)
	// Entries that only the primary has make replies wait for the backups, so the plans that check
	// latency have no recorded writes.
	if d := newRNG(p.Seed, 3702); p.Scope != Backup && !p.Hostile && d.percent(35) {
		p.RecordedPct = oneOf(d, 10, 50, 100)
	}
}

func (p Plan) isCold(i int) bool { return p.Cold>>i&1 == 1 }

// visitColdBackups makes each cold backup the primary and records its state then, because a cold
// backup restores its service only when it takes over.
func (r *run) visitColdBackups() {
	r.visiting.Store(true)
	for i := range r.plan.Replicas {
		if !r.plan.isCold(i) {
			continue
		}
		for _, g := range r.groups {
			r.retry("hand over to "+g.replicaHost(i), func(ctx context.Context) error {
				if primary := g.cluster.Primary(); primary != i {
					return g.cluster.Replica(primary).Handover(ctx, g.replicaHost(i))
				}
				return nil
			})
			r.retry("await "+g.replicaHost(i), g.cluster.Replica(i).Ready)
		}
		r.awaitHandlers()
		r.coldStates[i] = r.dump(i)
	}
}

// recordedDo is the Variant.Method of a primary-only method that uses understudy.RecordWrite.
const recordedDo = "Record"

var storageDesc = testservice.Describe("simulation.Storage", unary(recordedDo, server.do))

// recordWrite executes e, which backups receive as a recorded write. It pauses before and after the
// write, so that a primary is often deposed with a write that no other replica has.
func (s *Service) recordWrite(ctx context.Context, e Entry) (string, error) {
	d := newRNG(s.process, e.OrderNum)
	index := 0
	e.Effect = fmt.Sprint("process ", s.process)
	time.Sleep(d.between(0, 200*time.Microsecond))
	err := understudy.RecordWrite(ctx, []byte(text(e)), func() error {
		e, index = s.appendEntry(e)
		return nil
	})
	if err != nil {
		return "", err
	}
	time.Sleep(d.between(0, oneOf(d, 200*time.Microsecond, 2*time.Millisecond)))
	return replyTo(ctx, e, index)
}

// ApplyWrite implements replica.WriteApplier.
func (s *Service) ApplyWrite(write []byte) error {
	var e Entry
	if err := json.Unmarshal(write, &e); err != nil {
		return err
	}
	s.appendEntry(e)
	s.coverage.add(writeApplied, 1)
	return nil
}

// instances tracks the services of processes that use replica.LogReplay, where each replay creates
// a new instance. It is safe for concurrent use.
type instances struct {
	mu sync.Mutex
	// byProcess lists the instances, oldest first. The registrars of one process have equal Envs.
	byProcess map[replica.Env][]*Service
}

// add records s. It returns the process's first instance, which may be s.
func (in *instances) add(r grpc.ServiceRegistrar, s *Service) (first *Service) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.byProcess == nil {
		in.byProcess = map[replica.Env][]*Service{}
	}
	env := *replica.NewEnv(r)
	in.byProcess[env] = append(in.byProcess[env], s)
	return in.byProcess[env][0]
}

// current returns the instance that has replaced first, or first itself.
func (in *instances) current(first *Service) *Service {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, all := range in.byProcess {
		if i := slices.IndexFunc(all, func(s *Service) bool { return !s.closed.Load() }); all[0] == first && i >= 0 {
			return all[i]
		}
	}
	return first
}

// Close is called by a replica that discards this instance.
func (s *Service) Close() { s.closed.Store(true) }

// service returns the instance that replica i of group g uses.
func (r *run) service(g *run, i int) *Service {
	return r.instances.current(g.cluster.State(i).(*Service))
}
