//go:build linux

package chaos

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os/exec"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// MinHold is the shortest fault that can show a violation of every client's maxPause.
const MinHold = 17 * time.Second

// A TrialResult is the outcome of a Trial, which has failed if there are any Failures.
type TrialResult struct {
	Calls, Lost, Duplicated int
	Pauses                  string // each client's longest time without a successful call
	Primary                 string // at the end
	Reason                  string // the last problem that a status reported during the fault
	Failures                []string
}

func (res *TrialResult) failf(format string, args ...any) {
	res.Failures = append(res.Failures, fmt.Sprintf(format, args...))
}

// trialRun is the state of a running trial. A method that fails cancels ctx with its error.
type trialRun struct {
	*world
	hosts  *namespaceNet
	ctx    context.Context
	cancel context.CancelCauseFunc
	hold   time.Duration
	until  time.Duration // when the fault ends, by process.Now
}

// Run starts a group with its clients, keeps up the fault for hold, heals it and checks the
// history. bin is the directory passed to Build, and dir receives the logs. It must run in a
// process started by Enter, at most once.
func (t Trial) Run(ctx context.Context, bin, dir string, hold time.Duration) (res TrialResult) {
	hosts, err := newNamespaceNet(slices.Concat([]string{hostEtcd}, trialReplicas, trialClients)...)
	if err == nil {
		r := &trialRun{world: t.newWorld(hosts, bin, dir), hosts: hosts, hold: hold}
		r.ctx, r.cancel = context.WithCancelCause(ctx)
		defer r.cancel(nil)
		err = errors.Join(r.run(t, &res), r.close())
	}
	if err != nil {
		res.failf("%v", err)
	}
	return res
}

func (t Trial) newWorld(hosts *namespaceNet, bin, dir string) *world {
	w := &world{net: hosts, scenario: scenario{level: understudy.Stable, disks: "Sync", tables: true},
		bin: bin, dir: dir}
	w.quorumCommit = t.QuorumCommit
	g := &group{w: w, name: "trial"}
	g.replicas, g.clients = w.nodes(g, trialReplicas), w.nodes(g, trialClients)
	w.groups, w.etcds, w.replicas, w.clients = []*group{g}, w.nodes(nil, []string{hostEtcd}), g.replicas, g.clients
	var addrs []string
	for _, n := range w.replicas {
		n.args = []string{"-min", "2", "-stock-clients"}
		if t.onlyB && n.host == hostC {
			n.args = append(n.args, "-never-primary")
		}
		addrs = append(addrs, net.JoinHostPort(hosts.addr(n.host), replicaPort))
	}
	w.node(hostFanOut).args = []string{"-fan-out"}
	w.node(hostStock).args = []string{"-stock", strings.Join(addrs, ",")}
	return w
}

// node returns the replica or client on a host.
func (w *world) node(host string) *node {
	all := slices.Concat(w.replicas, w.clients)
	return all[slices.Index(hosts(all), host)]
}

func (r *trialRun) run(t Trial, res *TrialResult) error {
	r.nft("add table bridge faults; add chain bridge faults forward { type filter hook forward priority 0; }")
	r.try(r.start(r.ctx))
	if r.ctx.Err() != nil {
		return context.Cause(r.ctx)
	}
	for _, n := range r.clients {
		r.try(n.command(r.ctx, ledger.Command{Do: ledger.DoLoad, Load: &ledger.Load{Callers: 1,
			Pause: 50 * time.Millisecond, Deadline: callTimeout, Padding: 2000, PadEvery: 10,
			Reads: n.host == hostReader}}))
	}
	r.awaitCalls()
	r.sleep(1500 * time.Millisecond) // the replicas leave their start-up timing
	r.awaitHealthy()
	if p, err := r.groups[0].primary(); err == nil && p.host != hostP {
		r.try(errors.New("the primary changed before the fault; the machine is too busy"))
	}

	began := process.Now()
	r.restartHold()
	t.inject(r)
	reason := ""
	for ; r.holding(); r.sleep(500 * time.Millisecond) {
		reason = r.problem()
		res.Reason = cmp.Or(reason, res.Reason)
	}
	ended := process.Now()
	if r.ctx.Err() != nil {
		return context.Cause(r.ctx)
	}
	if r.checkPauses(t, began, ended, res) && reason == "" || t.reported && res.Reason == "" {
		res.failf("no status reports a problem")
	}

	r.heal()
	for _, n := range r.replicas {
		r.try(n.command(r.ctx, ledger.Command{Do: ledger.DoDisk, Disk: new(ledger.Disk)}))
	}
	r.awaitCalls()
	r.checkHistory(res)
	return context.Cause(r.ctx)
}

func (r *trialRun) try(err error) {
	if err != nil {
		r.cancel(err)
	}
}

func (r *trialRun) sleep(d time.Duration) {
	select {
	case <-time.After(d):
	case <-r.ctx.Done():
	}
}

// restartHold makes the fault last for the whole hold from now on.
func (r *trialRun) restartHold() { r.until = process.Now() + r.hold }

func (r *trialRun) holding() bool { return process.Now() < r.until && r.ctx.Err() == nil }

func (r *trialRun) awaitHealthy() {
	r.try(process.Poll(r.ctx, recoveryTimeout, func() error { return r.checkHealthy(r.ctx) }))
}

// awaitCalls waits until every client has completed another call.
func (r *trialRun) awaitCalls() {
	since := process.Now()
	r.try(process.Poll(r.ctx, recoveryTimeout, func() error {
		for _, n := range r.clients {
			if !slices.ContainsFunc(n.succeeded(), func(c ledger.Call) bool { return c.End > since }) {
				return fmt.Errorf("client %s is not served although there is no fault", n.host)
			}
		}
		return nil
	}))
}

// succeeded returns a client's successful calls, in the order of their completion.
func (n *node) succeeded() []ledger.Call {
	n.w.mu.Lock()
	defer n.w.mu.Unlock()
	all := slices.Concat(n.ledger.Calls, n.reads)
	return slices.DeleteFunc(all, func(c ledger.Call) bool { return c.Code != codes.OK })
}

// problem returns a problem that understudyctl status would print, or "".
func (r *trialRun) problem() string {
	for _, n := range r.replicas {
		e, err := n.child.Call(r.ctx, ledger.Command{Do: ledger.DoExecuted})
		r.try(err)
		if err != nil {
			return ""
		}
		if text := describeProblem(*e.Status); text != "" {
			return n.host + ": " + text
		}
	}
	return ""
}

func describeProblem(s replica.Status) string {
	switch {
	case len(s.Retained) > 0:
		return fmt.Sprint(s.Retained, " retained for MinInSync")
	case len(s.Slow) > 0:
		return fmt.Sprintf("%s is slow (%s)", s.Slow[0].Name, s.Slow[0].Cause)
	}
	return cmp.Or(s.Unreachable, s.NotReadyReason, s.StoreOutage)
}

// checkPauses checks each client's longest pause between two times. It reports whether a client
// that need not be served is still blocked at the end.
func (r *trialRun) checkPauses(t Trial, from, to time.Duration, res *TrialResult) (blocked bool) {
	for _, n := range r.clients {
		pause := longestPause(n.succeeded(), from, to)
		res.Pauses += fmt.Sprintf(" %s=%.1fs", n.host, pause.Seconds())
		switch {
		case pause <= t.maxPause(n.host):
		case slices.Contains(t.blocked, n.host):
			blocked = blocked || longestPause(n.succeeded(), to-t.maxPause(hostGo), to) == t.maxPause(hostGo)
		default:
			res.failf("client %s paused for %v, want at most %v",
				n.host, pause.Round(time.Millisecond), t.maxPause(n.host))
		}
	}
	return blocked
}

// longestPause returns the longest part of [from, to] in which none of the calls ended.
func longestPause(calls []ledger.Call, from, to time.Duration) (longest time.Duration) {
	for _, c := range calls {
		if from < c.End && c.End < to {
			longest = max(longest, c.End-from)
			from = c.End
		}
	}
	return max(longest, to-from)
}

// checkHistory stops the clients, and compares their results with the replicas' common history.
func (r *trialRun) checkHistory(res *TrialResult) {
	g := r.groups[0]
	var writes []ledger.Call
	for _, n := range r.clients {
		e, err := n.child.Call(r.ctx, ledger.Command{Do: ledger.DoDrain})
		r.try(err)
		r.mu.Lock()
		n.ledger.Started = e.Calls
		r.mu.Unlock()
		if n.host != hostReader {
			writes = append(writes, n.succeeded()...)
		}
	}
	var history *ledger.Dump
	r.try(process.Poll(r.ctx, recoveryTimeout, func() (err error) {
		if err = r.checkHealthy(r.ctx); err == nil {
			history, err = g.awaitConvergence(r.ctx)
		}
		return err
	}))
	if r.ctx.Err() != nil {
		return
	}
	v := g.checkHistory(history)
	reads := r.node(hostReader).succeeded()
	res.Calls = v.Calls + len(reads)
	res.Lost = v.Lost + v.Contradicted + v.Excused
	res.Duplicated = v.Duplicated
	res.Primary = g.inSync.Primary.Name
	if !v.OK() || v.Excused > 0 {
		res.failf("%v: %v", v, v.Findings)
	}
	if n := countStale(reads, writes); n > 0 {
		res.failf("%d reads missed a write that had been acknowledged", n)
	}
}

// countStale returns the number of reads that do not include a write that ended before they began.
func countStale(reads, writes []ledger.Call) (n int) {
	for _, read := range reads {
		missed := func(w ledger.Call) bool { return w.End < read.Start && w.Position > read.Position }
		if slices.ContainsFunc(writes, missed) {
			n++
		}
	}
	return n
}

func (r *trialRun) nft(commands string) {
	if out, err := exec.Command("nft", commands).CombinedOutput(); err != nil {
		r.try(fmt.Errorf("chaos: nft %s: %w: %s", commands, err, bytes.TrimSpace(out)))
	}
}

// dropRule returns the nft command that makes the bridge drop packets, so that no sender receives
// an error. An empty argument matches everything.
func dropRule(from, to, match string) string {
	if from != "" {
		match += " iifname " + port(from)
	}
	if to != "" {
		match += " oifname " + port(to)
	}
	return "add rule bridge faults forward " + match + " drop; "
}

func (r *trialRun) drop(from, to, match string) { r.nft(dropRule(from, to, match)) }

func (r *trialRun) isolate(host, match string) {
	r.nft(dropRule(host, "", match) + dropRule("", host, match))
}

// cut drops all packets between host and the others.
func (r *trialRun) cut(host string, others ...string) {
	rules := ""
	for _, other := range others {
		rules += dropRule(host, other, "") + dropRule(other, host, "")
	}
	r.nft(rules)
}

func (r *trialRun) heal() { r.nft("flush chain bridge faults forward") }

func (r *trialRun) flap(host string, down, up time.Duration) {
	for r.holding() {
		r.isolate(host, "")
		r.sleep(down)
		r.heal()
		r.sleep(up)
	}
}

// reboot makes a replica's machine fail without a packet, and restarts it with its disk.
func (r *trialRun) reboot(host string, down time.Duration, newAddress bool) {
	r.isolate(host, "")
	r.node(host).kill()
	r.sleep(down)
	r.try(r.hosts.replace(host, newAddress))
	r.heal()
	r.try(r.node(host).start(r.ctx))
	r.try(process.Poll(r.ctx, recoveryTimeout, func() error {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.node(host).status.Name == "" {
			return fmt.Errorf("%s has not started", host)
		}
		return nil
	}))
}

// connections returns the source ports of the library clients' connections to a replica, as matches
// for nft(8).
func (r *trialRun) connections(replica string) (matches []string) {
	for _, client := range libraryClients {
		args := append(r.hosts.on(client), "ss", "-Htn", "state", "established",
			"dst", net.JoinHostPort(r.hosts.addr(replica), replicaPort))
		out, err := exec.Command(args[0], args[1:]...).Output()
		r.try(err)

		for line := range strings.Lines(string(out)) {
			columns := strings.Fields(line) // two queues, the source and the destination
			ip, port, err := net.SplitHostPort(columns[len(columns)-2])
			r.try(err)
			matches = append(matches, fmt.Sprintf("ip saddr %s tcp sport %s", ip, port))
		}
	}

	if len(matches) == 0 {
		r.try(fmt.Errorf("no library client is connected to %s", replica))
	}
	slices.Sort(matches)
	return matches
}

// dropConnections drops what the library clients send on their connections to the primary, like a
// firewall that has lost its state. New connections work.
func (r *trialRun) dropConnections() {
	rules := ""
	for _, match := range r.connections(hostP) {
		rules += dropRule("", hostP, match)
	}
	r.nft(rules)
}

// suspend stops a replica's process for a while. Its host answers, so the library clients must keep
// their connections to it.
func (r *trialRun) suspend(host string, d time.Duration) {
	before := r.connections(host)
	r.try(r.node(host).stop())
	r.sleep(d)
	r.try(r.node(host).resume())
	r.awaitHealthy()
	r.awaitCalls()

	if after := r.connections(host); !slices.Equal(after, before) {
		r.try(fmt.Errorf("the clients had the connections %q to %s, and now have %q", before, host, after))
	}
}

// starve lets a replica run for 2 ms in every 200 ms.
func (r *trialRun) starve(host string) {
	for n := r.node(host); r.holding(); r.sleep(2 * time.Millisecond) {
		r.try(n.stop())
		r.sleep(198 * time.Millisecond)
		r.try(n.resume())
	}
}

// slowDisk limits a replica's disk to four operations per second.
func (r *trialRun) slowDisk(host string) {
	slow := &ledger.Disk{Delay: 250 * time.Millisecond}
	r.try(r.node(host).command(r.ctx, ledger.Command{Do: ledger.DoDisk, Disk: slow}))
}
