package simulation

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

// Upgrade deploys a release that claims to be compatible but handles legacy requests differently.
// It follows the plan's faults, so it meets the journals and checkpoints that they left behind.
// Only the old release accepts legacy requests, and the usual checks find any that lose their
// effect.
type Upgrade struct {
	// Strategy is "rolling" (one replica at a time), "full" (all at once; needs disks) or "canary"
	// (one backup, after which the primary executes legacy requests and is restarted). With the
	// promote strategies below, an operator accepts the new release.
	Strategy string
	End      string        // the fault that ends a process: "stop", "crash" or "power cut"
	Defect   string        // the new release "rejects" or "miscounts" legacy requests
	First    int           // the replica that is upgraded first
	Wait     time.Duration // between the last legacy request and the next restart

	// Finalize means that a rolling release has the next protocol, which an operator then
	// activates. The new primary crashes CrashAfter later than the record has changed.
	Finalize   bool          `json:",omitempty"`
	CrashAfter time.Duration `json:",omitempty"`
}

const (
	legacyID = "legacy"

	promoteFull   = "promote after replay" // like "full", but without a rollback
	promoteForced = "promote by force"     // like "canary", while the primary is serving
	promoteLast   = "promote the last"     // like "canary", after all other replicas have ended

	upgraded       = "a release that behaves differently was deployed"
	mismatched     = "replay does not match the original execution; quarantining this replica"
	promoted       = "a quarantined replica was promoted"
	promotedReplay = "a replica was promoted after its replay did not match"
	activated      = "activated the protocol"
	rolledBack     = "a release refused to serve and was rolled back"
)

// drawUpgrade adds an Upgrade to the plan.
func (p *Plan) drawUpgrade(d rng) {
	strategies := []string{"rolling"}
	ends := []string{"stop", "crash"}
	if p.Replicas > 2 {
		strategies = append(strategies, "canary", "canary")
	}
	if p.Disks != journal.InMemory {
		strategies = append(strategies, "rolling", "full", "full", "full")
		ends = append(ends, "power cut")
	}
	p.Upgrade = &Upgrade{
		Strategy: oneOf(d, strategies...), End: oneOf(d, ends...), Defect: oneOf(d, "rejects", "miscounts"),
		First: d.IntN(p.Replicas),
		// A replica cannot detect a different reply before the primary's digest has reached it.
		Wait: d.between(400*time.Millisecond, time.Second),
	}
}

// applyDefect changes or rejects a legacy request as this process's release does.
func (s *Service) applyDefect(r *Request) error {
	switch {
	case !strings.HasPrefix(r.ID, legacyID):
	case s.defect == "rejects":
		return status.Error(codes.InvalidArgument, "legacy requests are no longer supported")
	case s.defect == "miscounts":
		r.A++
	}
	return nil
}

// releaseOptions returns the version options for a process that starts now.
func (r *run) releaseOptions() []replica.Option {
	if r.defect == "" {
		return nil
	}
	return []replica.Option{replica.WithVersion("2"), replica.WithCompatibleVersions("")}
}

// upgrade executes the plan's Upgrade.
func (r *run) upgrade() {
	u := r.plan.Upgrade
	n := r.plan.Replicas
	var all []int
	for k := range n {
		all = append(all, (u.First+k)%n)
	}
	r.requireReady(all...)
	r.coverage.add(upgraded, 1)
	switch u.Strategy {
	case "rolling":
		r.sendLegacyRequests()
		u.useLibrary(r.t)
		for _, i := range all {
			r.deploy(u.Defect, i)
			r.requireReady(all...)
		}
		if u.Finalize {
			r.finalizeUpgrade()
		}
	case "full", promoteFull:
		r.sendLegacyRequests()
		r.deploy(u.Defect, all...)
		switch {
		case r.awaitReady(5*time.Second, all...):
		case u.Strategy == promoteFull:
			r.promoteReplayed()
		default:
			r.coverage.add(rolledBack, 1)
			r.deploy("", all...)
		}
	case "canary":
		primary := hostIndex(r.nemesis.host("primary"))
		r.deploy(u.Defect, (primary+1+u.First%(n-1))%n)
		r.requireReady(all...)
		r.sendLegacyRequests()
		r.deploy("", primary)
		r.requireReady(primary)
		r.deploy("", (primary+1+u.First%(n-1))%n)
	case promoteForced, promoteLast:
		r.promoteCanary((hostIndex(r.nemesis.host("primary")) + 1 + u.First%(n-1)) % n)
	}
	r.requireReady(all...)
}

// drawFinalize gives the next protocol to most rolling upgrades.
func (p *Plan) drawFinalize(d rng) {
	if u := p.Upgrade; u != nil && u.Strategy == "rolling" && d.percent(75) {
		u.Finalize = true
		u.CrashAfter = d.between(0, oneOf(d, 2*time.Millisecond, 20*time.Millisecond, time.Second))
	}
}

// useLibrary gives the release's protocol to the processes that start until t ends. u may be nil.
func (u *Upgrade) useLibrary(t testing.TB) {
	if u != nil && u.Finalize {
		wire.Protocol++
		t.Cleanup(func() { wire.Protocol-- })
	}
}

// finalizeUpgrade activates the next protocol, while the clients still run the old library. The
// primary crashes before, while or after it logs the activation.
func (r *run) finalizeUpgrade() {
	next := wire.Protocol
	isOld := func(registered election.Replica) bool { return registered.Protocol < next }
	if slices.ContainsFunc(r.cluster.View().Replicas, isOld) { // the group could not spare it for a restart
		return
	}

	finalize := func(ctx context.Context, c pb.AdminClient) error {
		_, err := c.Handover(ctx, &pb.HandoverRequest{Group: group, Protocol: next})
		return err
	}
	r.retry("finalize the upgrade", func(ctx context.Context) error {
		view := r.cluster.View()
		primary, _ := view.Locate(view.Primary) // without an address the command fails
		result := make(chan error, 1)
		r.group.Go(func() { result <- r.admin(ctx, primary, recoveryTimeout, finalize) })

		// The command returns only after the activation, which is too late for the crash.
		for r.cluster.View().Group.Protocol != next {
			select {
			case err := <-result:
				return err
			case <-time.After(200 * time.Microsecond):
			}
		}
		return nil
	})

	time.Sleep(r.plan.Upgrade.CrashAfter)
	r.crashRole("primary")()
	r.requireReady(r.allReplicas()...)
	if r.coverage.Counts()[activated] == 0 {
		r.t.Fatalf("upgrade: the record has protocol %d, but no primary has logged it", next)
	}
}

// promoteReplayed promotes one of the replicas that have replayed the legacy requests with other
// results. The operator accepts that these requests change their effect, but not that they vanish.
func (r *run) promoteReplayed() {
	defer r.recordAcceptedLoss(r.elapsed())
	next := r.plan.Upgrade.First
	r.retry("promote", func(ctx context.Context) error {
		defer func() { next++ }()
		return r.cluster.Replica(next%r.plan.Replicas).Promote(ctx, false)
	})
	r.coverage.add(promotedReplay, 1)
	r.mu.Lock()
	defer r.mu.Unlock()
	for i := range r.calls {
		if c := &r.calls[i]; strings.HasPrefix(c.Request.ID, legacyID) && c.Outcome == Accepted {
			c.Outcome = Unknown
			c.Reinterpreted = true
		}
	}
}

// checkReinterpreted checks that the ledger has each call that promoteReplayed has marked. It
// updates the request of those that the new release has miscounted.
func (v *verifier) checkReinterpreted() {
	v.miscounted = map[int]*Call{}
	for i := range v.rec.Calls {
		c := &v.rec.Calls[i]
		if !c.Reinterpreted {
			continue
		}
		if at := slices.IndexFunc(v.order, func(e Entry) bool { return e.Request.ID == c.Request.ID }); at < 0 {
			v.failf("data loss: the promoted replica does not have %v", *c)
		} else if v.order[at].Request.A == c.Request.A+1 {
			c.Request.A++
			v.miscounted[c.Request.Cell] = c
		}
	}
}

// undoMiscount returns the cells on which the ledger entry e has run. A replay applies an outcome
// as it was logged, so a run of the old release overwrites its cell with the value from before the
// miscount.
func (v *verifier) undoMiscount(cells Cells, e Entry) Cells {
	cell := e.Request.Cell
	legacy := v.miscounted[cell]
	followsLegacy := legacy != nil && v.index[legacy.Request.ID] > 0
	if !followsLegacy || !e.isRun() {
		return cells
	}

	promotion := slices.IndexFunc(v.rec.Failovers, func(f replica.Failover) bool {
		return f.ServingAt.After(v.rec.Began.Add(legacy.Ended))
	})
	wasReplayed := promotion >= 0 && v.orderNum(e.seen()) < v.rec.Failovers[promotion].FirstOrderNum
	if wasReplayed {
		cells[cell]--
		delete(v.miscounted, cell)
	}
	return cells
}

// promoteCanary upgrades one backup, which the legacy requests then quarantine. It promotes that
// backup and upgrades the others. No call changes its effect, because the backup has fetched the
// primary's state by then.
func (r *run) promoteCanary(canary int) {
	u := r.plan.Upgrade
	all := r.allReplicas()
	r.deploy(u.Defect, canary)
	r.requireReady(all...)
	r.sendLegacyRequests()
	if r.cluster.Replica(canary).Status().Quarantine == "" {
		r.t.Fatalf("upgrade: replica %d executed the legacy requests differently, but is not quarantined", canary)
	}
	others := slices.Delete(slices.Clone(all), canary, canary+1)
	restart := func() {}
	if u.Strategy == promoteLast {
		restart = r.restartForSecondLog(canary, r.terminate(others...))
	}
	began := r.elapsed()
	r.retry("promote", func(ctx context.Context) error {
		return r.cluster.Replica(canary).Promote(ctx, u.Strategy == promoteForced)
	})
	r.recordAcceptedLoss(began)
	r.coverage.add(promoted, 1)
	restart()
	if u.Strategy == promoteForced {
		for _, i := range others {
			r.deploy(u.Defect, i)
			r.requireReady(i)
		}
	}
}

// sendLegacyRequests makes calls that only the old release handles correctly.
func (r *run) sendLegacyRequests() {
	conn, host, _ := r.clients[0].current(nil)
	for k := range 3 {
		request := Request{ID: fmt.Sprint(legacyID, k), Op: "add", Cell: k, A: 1}
		if r.plan.Keys != nil {
			request.Method = keyedDo
		}
		if r.plan.Ordinary != nil { // no replica executes a run again, so none would find the defect
			request.Method = deterministicDo
		}
		r.call(conn, Call{Worker: -1, Host: host, Final: true, Request: request}, recoveryTimeout)
	}
	time.Sleep(r.plan.Upgrade.Wait)
}

// deploy terminates replicas together and restarts them with the release that has the given defect.
func (r *run) deploy(defect string, replicas ...int) {
	r.trace("deploy %q on %v", defect, replicas)
	restart := r.terminate(replicas...)
	r.defect = defect
	restart()
}

// terminate ends replicas together, and returns a function that restarts them.
func (r *run) terminate(replicas ...int) (restart func()) {
	var restarts []func()
	for _, i := range replicas {
		if restart := r.nemesis.crash(i, r.plan.Upgrade.End); restart != nil {
			restarts = append(restarts, restart)
		}
	}
	time.Sleep(time.Second)
	return func() {
		for _, restart := range restarts {
			restart()
		}
	}
}

// awaitReady reports whether the replicas are all ready within the timeout.
func (r *run) awaitReady(timeout time.Duration, replicas ...int) bool {
	for end := r.elapsed() + timeout; r.elapsed() < end; time.Sleep(50 * time.Millisecond) {
		ready := true
		for _, i := range replicas {
			r.acceptReplay(i)
			ready = ready && r.cluster.Replica(i).Status().NotReadyReason == ""
		}
		if ready {
			return true
		}
	}
	return false
}

// acceptReplay lets replica i replay the log of another version, if it is waiting for that. The
// promotion fails if a peer can serve or the replay finds a mismatch.
func (r *run) acceptReplay(i int) {
	if p := r.cluster.Replica(i); strings.Contains(p.Status().Quarantine, "its journal has the log of version") {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		defer r.recordAcceptedLoss(r.elapsed())
		r.trace("accept the replay on %d: %v", i, p.Promote(ctx, false))
	}
}

// requireReady ends the run unless the replicas become ready.
func (r *run) requireReady(replicas ...int) {
	if !r.awaitReady(2*time.Minute, replicas...) {
		r.t.Fatalf("liveness: replicas %v did not become ready", replicas)
	}
}
