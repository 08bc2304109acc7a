package simulation

import (
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// Upgrade deploys a release that claims to be compatible but handles legacy requests differently.
// It follows the plan's faults, so it meets the journals and checkpoints that they left behind.
// Only the old release accepts legacy requests, and the usual checks find any that lose their
// effect.
type Upgrade struct {
	// Strategy is "rolling" (one replica at a time), "full" (all at once; needs disks) or "canary"
	// (one backup, after which the primary executes legacy requests and is restarted).
	Strategy string
	End      string        // the fault that ends a process: "stop", "crash" or "power cut"
	Defect   string        // the new release "rejects" or "miscounts" legacy requests
	First    int           // the replica that is upgraded first
	Wait     time.Duration // between the last legacy request and the next restart
}

const (
	legacyID = "legacy"

	upgraded   = "a release that behaves differently was deployed"
	mismatched = "replay does not match the original execution; quarantining this replica"
	rolledBack = "a release refused to serve and was rolled back"
)

// drawUpgrade adds an Upgrade to the plan.
func (p *Plan) drawUpgrade(d rng) {
	strategies, ends := []string{"rolling"}, []string{"stop", "crash"}
	if p.Replicas > 2 {
		strategies = append(strategies, "canary", "canary")
	}
	if p.Disks != journal.InMemory {
		strategies, ends = append(strategies, "rolling", "full", "full", "full"), append(ends, "power cut")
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
	u, n := r.plan.Upgrade, r.plan.Replicas
	var all []int
	for k := range n {
		all = append(all, (u.First+k)%n)
	}
	r.requireReady(all...)
	r.coverage.add(upgraded, 1)
	switch u.Strategy {
	case "rolling":
		r.sendLegacyRequests()
		for _, i := range all {
			r.deploy(u.Defect, i)
			r.requireReady(all...)
		}
	case "full":
		r.sendLegacyRequests()
		r.deploy(u.Defect, all...)
		if !r.awaitReady(5*time.Second, all...) {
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
	}
	r.requireReady(all...)
}

// sendLegacyRequests makes calls that only the old release handles correctly.
func (r *run) sendLegacyRequests() {
	conn, host, _ := r.clients[0].current(nil)
	for k := range 3 {
		request := Request{ID: fmt.Sprint(legacyID, k), Op: "add", Cell: k, A: 1}
		if r.plan.Keys != nil {
			request.Method = keyedDo
		}
		r.call(conn, Call{Worker: -1, Host: host, Final: true, Request: request}, recoveryTimeout)
	}
	time.Sleep(r.plan.Upgrade.Wait)
}

// deploy terminates replicas together and restarts them with the release that has the given defect.
func (r *run) deploy(defect string, replicas ...int) {
	r.trace("deploy %q on %v", defect, replicas)
	var restarts []func()
	for _, i := range replicas {
		if restart := r.nemesis.crash(i, r.plan.Upgrade.End); restart != nil {
			restarts = append(restarts, restart)
		}
	}
	time.Sleep(time.Second)
	r.defect = defect
	for _, restart := range restarts {
		restart()
	}
}

// awaitReady reports whether the replicas are all ready within the timeout.
func (r *run) awaitReady(timeout time.Duration, replicas ...int) bool {
	for end := r.elapsed() + timeout; r.elapsed() < end; time.Sleep(50 * time.Millisecond) {
		ready := true
		for _, i := range replicas {
			ready = ready && r.cluster.Replica(i).Status().NotReadyReason == ""
		}
		if ready {
			return true
		}
	}
	return false
}

// requireReady ends the run unless the replicas become ready.
func (r *run) requireReady(replicas ...int) {
	if !r.awaitReady(2*time.Minute, replicas...) {
		r.t.Fatalf("upgrade: replicas %v did not become ready", replicas)
	}
}
