//go:build unix

package drills

import (
	"cmp"
	"fmt"
	"os/exec"
	"strings"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
)

func freeze(e *env) {
	const trials = 6
	e.start(names)
	e.load(light)
	before := e.Group()
	for trial := range trials {
		for _, name := range names {
			e.Replica(name).Stop()
		}
		time.Sleep(2 * time.Second)
		for i := range names { // vary which replica resumes first
			e.Replica(names[(trial+i)%len(names)]).Continue()
		}
		time.Sleep(settleTime)
	}
	e.report("%d trials", trials)
	e.finishUnchanged(before)
}

// reset delays all traffic between replicas, and resets each backup's connection to the primary.
func reset(e *env) {
	const trials, rtt = 12, 150 * time.Millisecond
	var slow atomic.Bool
	slow.Store(true)
	var upstreams []*netfault.Link
	for i, name := range names {
		links := map[string]*netfault.Link{}
		other := slowLink(rtt, &slow)
		for _, member := range e.Etcds {
			links[member.Addr()] = new(netfault.Link)
		}
		if i > 0 {
			upstreams = append(upstreams, slowLink(rtt, &slow))
			links[e.Primary().PeerAddr()] = upstreams[i-1]
		}
		router, err := netfault.NewRouter(func(target string) *netfault.Link { return cmp.Or(links[target], other) })
		e.check(err)
		e.t.Cleanup(router.Close)
		e.awaitReady(e.StartReplica(name, "-via", router.Addr()))
	}
	e.load(light)
	before := e.Group()
	for trial := range trials {
		time.Sleep(2 * time.Second)
		upstreams[trial%len(upstreams)].Reset()
	}
	e.report("%d trials", trials)
	e.finishUnchanged(before)
}

// hung is a speed target, so a slower result does not fail the run.
func hung(e *env) {
	var log strings.Builder
	cmd := exec.CommandContext(e.t.Context(), build(e.t, "bench"), "hung", "-etcd", e.Endpoints())
	cmd.Stderr = &log
	out, err := cmd.Output()
	e.t.Log(log.String())
	var ours, raft float64
	if err == nil {
		_, err = fmt.Sscanf(string(out), "reflected=%f\nhashicorp=%f\n", &ours, &raft)
	}
	if err != nil {
		e.verdict = "not measured"
		e.report("%v: %q", err, log.String()[max(0, log.Len()-200):])
		return
	}
	e.report("median interruption %.0f ms, hashicorp/raft %.0f ms", ours, raft)
	if ours > raft {
		e.verdict = "slower"
	}
}
